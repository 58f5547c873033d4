# SPDX-License-Identifier: GPL-2.0-or-later
"""The *terms* of this boot: the node's name, its store, and its times for self-fencing.

Other nodes judge a lease by the terms under which it was granted. So all programs go by ``terms.json`` in the run
directory, whatever the settings and the host name say by now. ``node/boot_terms.py`` writes them.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from enforcer.settings.sections import SETTINGS, Identity, Settings, Store

FILE = "terms.json"
WATCHDOG_RUNS = "watchdog-runs"  # a keeper has started it, and has not stopped it
NOWAYOUT = "nowayout"  # the content of that file, if the watchdog cannot be stopped
NO_NAMES = ("", "localhost", "(none)")
_TIMES = ("cut_s", "hypervisor_pauses", "watchdog", "watchdog_timeout_s")
_KEPT = {  # the arguments of a command may hold a password
    f"{each.section}.{each.key}": each
    for each in SETTINGS
    if (each.section in ("node", "store") and each.key != "command") or each.attribute in _TIMES
}
UNREADABLE = (OSError, ValueError, LookupError, TypeError, AttributeError, OverflowError)


def read(run_dir: Path) -> Settings | None:
    """Read the terms, as settings in which all else has its default. None if none can be read."""
    import json

    with contextlib.suppress(*UNREADABLE):
        told = json.loads((run_dir / FILE).read_bytes())
        return with_values(Settings(), told) if told["node.name"] else None
    return None


def are_for(terms: Settings, store: Store) -> bool:
    """Tell whether the terms belong to this store. The links to sanlock's disk may differ."""
    return replace(Identity.of(terms.store), device="") == replace(Identity.of(store), device="")


def free_marker(run_dir: Path, store: Store) -> Path:
    """Name the file that exists while this node has no lease of a disk in that store, and asks for none."""
    return run_dir / f"no-lease-in-{store.kind}"


def may_hold_leases(run_dir: Path, store: Store) -> bool:
    """The marker stands for the leases of disks. Named leases have their own file: see ``node/named.py``."""
    import json

    if not os.path.lexists(free_marker(run_dir, store)):
        return True
    try:
        return any(each["token"] or each["promised"] for each in json.loads((run_dir / "named.json").read_bytes()))
    except FileNotFoundError:
        return False
    except UNREADABLE:
        return True


def watchdog_never_stops(run_dir: Path) -> bool:
    """Tell whether a keeper has started a watchdog that only a reboot stops."""
    try:
        return (run_dir / WATCHDOG_RUNS).read_text() == NOWAYOUT
    except OSError:
        return False


def in_force(wanted: Settings) -> Settings:
    """Put the terms in the place of the settings that differ from them."""
    terms = read(Path(wanted.paths.run_dir))
    return under(terms, wanted) if terms and are_for(terms, wanted.store) else wanted


def as_wanted(chosen: Settings) -> Settings:
    """Undo :func:`in_force`."""
    wanted = chosen.wanted or chosen
    return replace(chosen, node=wanted.node, store=wanted.store, lost=wanted.lost, wanted=None)


def under(terms: Settings, wanted: Settings) -> Settings:
    """Give the wanted settings the name and the times of these terms."""
    lost = replace(wanted.lost, **{name: getattr(terms.lost, name) for name in _TIMES})
    chosen = replace(wanted, node=terms.node, lost=lost)
    if chosen == wanted:
        return wanted
    if chosen.deadlines().problem():  # the new ttl and renew were checked against other times
        chosen = replace(chosen, store=replace(wanted.store, ttl_s=terms.store.ttl_s, renew_s=terms.store.renew_s))
    return replace(chosen, wanted=wanted)


def values(terms: Settings) -> dict[str, object]:
    """The content of the file. All of [store] is kept, for a node that must stay in it."""
    return {name: getattr(getattr(terms, each.section), each.attribute) for name, each in _KEPT.items()}


def with_values(settings: Settings, told: Mapping[str, Any]) -> Settings:
    """Take over what :func:`values` has told. Raises ValueError, TypeError."""
    given: dict[str, dict[str, Any]] = {}
    for name in _KEPT.keys() & told.keys():
        each = _KEPT[name]
        kind = type(getattr(getattr(settings, each.section), each.attribute))
        given.setdefault(each.section, {})[each.attribute] = kind(told[name])
    return replace(settings, **{name: replace(getattr(settings, name), **some) for name, some in given.items()})
