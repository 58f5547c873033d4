# SPDX-License-Identifier: GPL-2.0-or-later
"""The *terms* of this boot: the node's name, its store, and its times for self-fencing.

Other nodes judge a lease by the terms under which it was granted. So all programs go by ``terms.json`` in the run
directory, whatever the settings and the host name say by now. The terms change only while no lease depends on them:

- The daemon applies a new name at its start, and a running keeper follows.
- The keeper applies new times at its start.
- Either applies another store, once ``membership.py`` lets the node go there.

The daemon removes a marker file before it asks for a lease, and creates it again after the last release. So a crash or
a full run directory can only keep the terms as they are.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import logging
import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from enforcer.linux import atomic_file
from enforcer.lost import files
from enforcer.lost.named import read_named
from enforcer.settings.sections import SETTINGS, Identity, Settings, Store

log = logging.getLogger(__name__)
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
_UNREADABLE = (OSError, ValueError, LookupError, TypeError, AttributeError, OverflowError)


def read(run_dir: Path) -> Settings | None:
    """Read the terms, as settings in which all else has its default. None if none can be read."""
    with contextlib.suppress(*_UNREADABLE):
        told = json.loads((run_dir / FILE).read_bytes())
        return _with_values(Settings(), told) if told["node.name"] else None
    return None


def are_for(terms: Settings, store: Store) -> bool:
    """Tell whether the terms belong to this store. The links to sanlock's disk may differ."""
    return replace(Identity.of(terms.store), device="") == replace(Identity.of(store), device="")


def free_marker(run_dir: Path, store: Store) -> Path:
    """Name the file that exists while this node has no lease of a disk in that store, and asks for none."""
    return run_dir / f"no-lease-in-{store.kind}"


def are_binding(run_dir: Path, terms: Settings) -> bool:
    """Tell whether a lease may depend on the terms."""
    try:
        free_marker(run_dir, terms.store).stat()
        named = any(each.token or each.promised for each in read_named(run_dir))
        return named or bool(files.read_promises(run_dir) or files.read_resets(run_dir))
    except (OSError, ValueError):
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
    return _under(terms, wanted) if terms and are_for(terms, wanted.store) else wanted


def as_wanted(chosen: Settings) -> Settings:
    """Undo :func:`in_force`."""
    wanted = chosen.wanted or chosen
    return replace(chosen, node=wanted.node, store=wanted.store, lost=wanted.lost, wanted=None)


def settle(wanted: Settings, change: Callable[[Settings], Settings]) -> Settings:
    """Return the settings for a program that starts. ``change(terms)`` returns the terms that hold from now on."""
    run_dir = Path(wanted.paths.run_dir)
    if wanted.change and wanted.change.obstacle:
        return in_force(wanted)
    with _locked(run_dir):
        stored = read(run_dir)
        before = stored or _of_running_programs(wanted)
        before = before if before and are_for(before, wanted.store) else None
        chosen = _under(change(before), wanted) if before else wanted
        try:
            if chosen.node.name not in NO_NAMES and (stored is None or _values(stored) != _values(chosen)):
                atomic_file.write(run_dir / FILE, json.dumps(_values(chosen)) + "\n", mode=0o600)
            if before is None:
                free_marker(run_dir, chosen.store).touch()
        except OSError as error:
            log.error("cannot write the terms of this boot: %s", error)
            return _under(before, wanted) if before else wanted
        return chosen


def for_daemon(chosen: Settings) -> Settings:
    """Settle the terms, with the wanted name unless a lease has the old one."""
    wanted = as_wanted(chosen)

    def renamed(terms: Settings) -> Settings:
        stays = wanted.node.name in NO_NAMES or are_binding(Path(wanted.paths.run_dir), terms)
        return terms if stays else replace(terms, node=wanted.node)

    return settle(wanted, renamed)


def _under(terms: Settings, wanted: Settings) -> Settings:
    lost = replace(wanted.lost, **{name: getattr(terms.lost, name) for name in _TIMES})
    chosen = replace(wanted, node=terms.node, lost=lost)
    if chosen == wanted:
        return wanted
    if chosen.deadlines().problem():  # the new ttl and renew were checked against other times
        chosen = replace(chosen, store=replace(wanted.store, ttl_s=terms.store.ttl_s, renew_s=terms.store.renew_s))
    return replace(chosen, wanted=wanted)


def _of_running_programs(wanted: Settings) -> Settings | None:
    """Gather the terms from the files of programs that have written none, as those before 0.5.0."""
    run_dir = Path(wanted.paths.run_dir)
    if not any(os.path.lexists(run_dir / name) for name in (files.DEADLINE, "cluster.toml")):
        return None  # no store has answered in this boot
    found = wanted
    with contextlib.suppress(*_UNREADABLE):
        if files.read_promises(run_dir) and (deadline := files.read_deadline(run_dir)):
            found = _with_values(found, {"lost.cut": deadline.cut_s, "lost.hypervisor_pauses": "no"})
    with contextlib.suppress(*_UNREADABLE):
        found = _with_values(found, json.loads((run_dir / "keeper.json").read_bytes())["settings"])
    with contextlib.suppress(*_UNREADABLE):  # the leases have the daemon's name, if the keeper has another
        newest = json.loads(Path(wanted.paths.state_dir, "boots.json").read_bytes())["boots"][0]
        if newest["boot_id"] == Path("/proc/sys/kernel/random/boot_id").read_text().strip():
            found = _with_values(found, {"node.name": newest["node"]})
    return found


def _values(terms: Settings) -> dict[str, object]:
    return {name: getattr(getattr(terms, each.section), each.attribute) for name, each in _KEPT.items()}


def _with_values(settings: Settings, values: Mapping[str, Any]) -> Settings:
    """Raises ValueError, TypeError."""
    given: dict[str, dict[str, Any]] = {}
    for name in _KEPT.keys() & values.keys():
        each = _KEPT[name]
        kind = type(getattr(getattr(settings, each.section), each.attribute))
        given.setdefault(each.section, {})[each.attribute] = kind(values[name])
    return replace(settings, **{name: replace(getattr(settings, name), **some) for name, some in given.items()})


@contextlib.contextmanager
def _locked(run_dir: Path) -> Iterator[None]:
    """Keeper and daemon may start at once. Where the lock cannot be created, no terms can be written either."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            run_dir.mkdir(parents=True, exist_ok=True, mode=0o755)
            descriptor = os.open(run_dir / "terms.lock", os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            stack.callback(fcntl.flock, descriptor, fcntl.LOCK_UN)
        yield
