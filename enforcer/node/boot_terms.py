# SPDX-License-Identifier: GPL-2.0-or-later
"""Writes the terms of this boot (``settings/terms.py``) when a program starts.

The terms change only while no lease depends on them:

- The daemon applies a new name at its start, and a running keeper follows. A fencing holds for that name too
  (``former_names.py``).
- The keeper applies new times at its start.
- Either applies another store, once ``settings/membership.py`` lets the node go there.

Settings that withdraw a promise hold for new leases at once (``guarantee_offer.py``).

The daemon removes a marker file before it asks for a lease, and creates it again after the last release. So a crash or
a full run directory can only keep the terms as they are.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import logging
import os
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from enforcer.linux.files import atomic_file
from enforcer.node import former_names, guarantee_offer, machine, run_files
from enforcer.node.identity import boot_id
from enforcer.node.keeper_state import read_state
from enforcer.settings import Settings, membership
from enforcer.settings.terms import (
    FILE,
    NO_NAMES,
    UNREADABLE,
    apply_terms,
    belong_to_store,
    may_hold_leases,
    no_lease_marker,
    read,
    values,
    with_terms,
    with_values,
    without_terms,
)

log = logging.getLogger(__name__)


def are_binding(run_dir: Path, terms: Settings) -> bool:
    """Return True if a lease may depend on the terms."""
    try:
        return may_hold_leases(run_dir, terms.store) or bool(
            run_files.read_promises(run_dir) or run_files.read_resets(run_dir)
        )
    except (OSError, ValueError):
        return True


def settle_terms(wanted: Settings, change: Callable[[Settings], Settings]) -> Settings:
    """Return the settings for a program that starts, and store its terms.

    ``change(terms)`` returns the terms that hold from now on.

    Raises OSError if the first terms for a store cannot be written.
    """
    run_dir = Path(wanted.paths.run_dir)
    if wanted.change and wanted.change.obstacle:
        return apply_terms(wanted)
    with _locked(run_dir):
        guarantee_offer.record_allowed(run_dir, wanted)
        stored = read(run_dir)
        last = stored or _terms_of_running_programs(wanted)
        before = last if last and belong_to_store(last, wanted.store) else None
        chosen = with_terms(change(before), wanted) if before else wanted
        try:
            if last is not None and last.node.name not in (chosen.node.name, *NO_NAMES):
                former_names.add_former_name(run_dir, last.node.name)
            if before is None:
                no_lease_marker(run_dir, chosen.store).touch()
            if chosen.node.name not in NO_NAMES and (stored is None or values(stored) != values(chosen)):
                atomic_file.write(run_dir / FILE, json.dumps(values(chosen)) + "\n", mode=0o600)
        except OSError as error:
            if before is None:
                raise
            log.error("cannot write the terms of this boot: %s", error)
            return with_terms(before, wanted)
        return chosen


def settle_daemon_terms(chosen: Settings, *, in_rosters: bool = False) -> Settings:
    """Settle the terms, with the wanted name unless a lease has the old one.

    ``in_rosters``: a reserved LUN lists this boot. Only under its old name could it learn of an eviction, or leave.
    """
    wanted = without_terms(chosen)

    def renamed(terms: Settings) -> Settings:
        stays = in_rosters or wanted.node.name in NO_NAMES or are_binding(Path(wanted.paths.run_dir), terms)
        return terms if stays else replace(terms, node=wanted.node)

    return settle_terms(wanted, renamed)


def _terms_of_running_programs(wanted: Settings) -> Settings | None:
    """Gather the terms from the other files of the running programs.

    Their own file may be lost or damaged, and programs before 0.5.0, which pip does not refuse, wrote none. With the
    wanted settings instead, a lease could get a later cut than it has promised, or lose its holder's name.
    """
    run_dir = Path(wanted.paths.run_dir)
    if not any(os.path.lexists(run_dir / name) for name in (run_files.DEADLINE, membership.FILE)):
        return None  # no store has answered in this boot
    found = wanted
    with contextlib.suppress(*UNREADABLE):
        if run_files.read_promises(run_dir) and (deadline := run_files.read_deadline(run_dir)):
            found = with_values(found, {"lost.cut": deadline.cut_s, "lost.hypervisor_pauses": "no"})
    with contextlib.suppress(*UNREADABLE):
        found = with_values(found, read_state(run_dir).settings)
    with contextlib.suppress(*UNREADABLE):  # the leases have the daemon's name, if the keeper has another
        newest = json.loads(Path(wanted.paths.state_dir, machine.FILE).read_bytes())["boots"][0]
        if newest["boot_id"] == boot_id():
            found = with_values(found, {"node.name": newest["node"]})
    return found


@contextlib.contextmanager
def _locked(run_dir: Path) -> Iterator[None]:
    """Lock the terms, because keeper and daemon may start at once.

    If the lock cannot be created, no terms can be written either.
    """
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            run_dir.mkdir(parents=True, exist_ok=True, mode=0o755)
            descriptor = os.open(run_dir / "terms.lock", os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            stack.callback(fcntl.flock, descriptor, fcntl.LOCK_UN)
        yield
