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

from enforcer.settings.sections import SETTINGS, Settings, StoreIdentity, StoreSettings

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
        stored = json.loads((run_dir / FILE).read_bytes())
        return with_values(Settings(), stored) if stored["node.name"] else None
    return None


def belong_to_store(terms: Settings, store: StoreSettings) -> bool:
    """Return True if the terms belong to this store. The links to sanlock's disk may differ."""
    return replace(StoreIdentity.of(terms.store), device="") == replace(StoreIdentity.of(store), device="")


def no_lease_marker(run_dir: Path, store: StoreSettings) -> Path:
    """Return the path of the file that exists while this node has, and asks for, no disk lease there."""
    return run_dir / f"no-lease-in-{store.kind}"


def may_hold_leases(run_dir: Path, store: StoreSettings) -> bool:
    """Return True if this node may hold a lease in that store.

    The marker stands for the leases of disks. Named leases have their own file: see ``node/named_lease_file.py``.
    """
    import json

    if not os.path.lexists(no_lease_marker(run_dir, store)):
        return True
    try:
        return any(each["token"] or each["promised"] for each in json.loads((run_dir / "named.json").read_bytes()))
    except FileNotFoundError:
        return False
    except UNREADABLE:
        return True


def watchdog_never_stops(run_dir: Path) -> bool:
    """Return True if a keeper has started a watchdog that only a reboot stops."""
    try:
        return (run_dir / WATCHDOG_RUNS).read_text() == NOWAYOUT
    except OSError:
        return False


def apply_terms(wanted: Settings) -> Settings:
    """Put the terms in the place of the settings that differ from them."""
    terms = read(Path(wanted.paths.run_dir))
    return with_terms(terms, wanted) if terms and belong_to_store(terms, wanted.store) else wanted


def without_terms(chosen: Settings) -> Settings:
    """Undo :func:`apply_terms`."""
    wanted = chosen.wanted or chosen
    return replace(chosen, node=wanted.node, store=wanted.store, lost=wanted.lost, wanted=None)


def with_terms(terms: Settings, wanted: Settings) -> Settings:
    """Give the wanted settings the name and the times of these terms."""
    lost = replace(wanted.lost, **{name: getattr(terms.lost, name) for name in _TIMES})
    chosen = replace(wanted, node=terms.node, lost=lost)
    if chosen == wanted:
        return wanted
    if chosen.deadlines().problem():  # the new ttl and renew were checked against other times
        chosen = replace(chosen, store=replace(wanted.store, ttl_s=terms.store.ttl_s, renew_s=terms.store.renew_s))
    return replace(chosen, wanted=wanted)


def values(terms: Settings) -> dict[str, object]:
    """Return the content of the file. All of [store] is kept, for a node that must stay in it."""
    return {name: getattr(getattr(terms, each.section), each.attribute) for name, each in _KEPT.items()}


def with_values(settings: Settings, stored: Mapping[str, Any]) -> Settings:
    """Apply what :func:`values` has returned to the settings. Raises ValueError, TypeError."""
    given: dict[str, dict[str, Any]] = {}
    for name in _KEPT.keys() & stored.keys():
        each = _KEPT[name]
        kind = type(getattr(getattr(settings, each.section), each.attribute))
        given.setdefault(each.section, {})[each.attribute] = kind(stored[name])
    return replace(settings, **{name: replace(getattr(settings, name), **some) for name, some in given.items()})
