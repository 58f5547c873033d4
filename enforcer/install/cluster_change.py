# SPDX-License-Identifier: GPL-2.0-or-later
"""Moves this node into the cluster that its settings name.

Keeper and daemon are stopped meanwhile. Otherwise a lease could be granted after the check, or one of them could stay
behind: a keeper in the new cluster would keep the node from cutting a disk that the old cluster gives away.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path

from enforcer.daemon.offline.label import unlabel
from enforcer.frontend import command_log
from enforcer.install import units
from enforcer.install.lock_space import LockSpaces
from enforcer.install.pair.services import PairServices, Runner
from enforcer.keeper.watchdog_control import UseProbe
from enforcer.kernel.abi import GuardFlag, GuardState
from enforcer.kernel.tables import Tables
from enforcer.linux.switch import start_advice
from enforcer.node.named_lease_file import read_named
from enforcer.node.run_files import read_promises
from enforcer.settings import Settings, StoreKind, membership
from enforcer.settings import terms as settings_terms
from enforcer.settings.sections import CONFIRM, StoreIdentity
from enforcer.util.errors import EnforcerError

_LOCKS = {"enforcerd": "enforcerd.lock", "enforcer-keeper": "keeper.lock"}  # by unit, in the order of stopping


def leases_held_error() -> EnforcerError:
    """Build the error for a node that holds leases."""
    return EnforcerError(
        "this node holds leases, so it cannot leave its cluster",
        hint="if the old store is gone for good, unmount and reboot; otherwise, while enforcerd runs: enforcer drain",
    )


def leases_unknown_error(why: str, hint: str) -> EnforcerError:
    """Build the error for a node whose leases cannot be checked."""
    return EnforcerError(f"cannot check whether this node holds leases: {why}", hint=hint)


def check_free(before: Settings) -> None:
    """Raise EnforcerError while a guarded disk is in use or a lease may be held.

    Also raises OSError.
    """
    run_dir = Path(before.paths.run_dir)
    probe = UseProbe(Path(before.paths.bpffs), run_dir)
    try:
        # A name without a token was only asked for. If the old store is away, it stays listed for ever.
        has_names = any(named.token for named in read_named(run_dir))
        if has_names or read_promises(run_dir) or probe.in_use():
            raise leases_held_error()
    except ValueError as error:
        raise leases_unknown_error(str(error), "reboot") from None
    tables = probe.tables()
    if tables is None and membership.has_joined_in_this_boot(before.paths):
        raise leases_unknown_error("the gate is detached", start_advice())
    if tables is not None and _has_lease_in_mode_audit(tables):
        raise leases_held_error()


def _has_lease_in_mode_audit(tables: Tables) -> bool:
    """Return True if the guard table has a lease in mode audit.

    ``UseProbe`` ignores these, because they promise nothing.
    """
    entries = map(tables.guard.get, tables.guard.iter_keys())
    return any(
        each and each.flags & GuardFlag.AUDIT and (each.state == GuardState.LIVE or each.token) for each in entries
    )


def move(before: Settings, written: Settings, runner: Runner | None, *, force: bool = False) -> list[str]:
    """Confirm ``written``, and return notes for the administrator. Raises EnforcerError, OSError.

    ``runner`` is None without systemd. Then keeper and daemon must not run.
    ``force``: also if another node holds one of its LUNs in the old store.
    """
    from enforcer.install.old_store import OldStore  # it loads the stores

    check_free(before)  # before anything is stopped
    _check_watchdog(written)
    old = OldStore(settings_terms.apply_terms(before), written)
    with _stopped(runner), _locked(Path(before.paths.run_dir)):
        check_free(before)
        notes = asyncio.run(old.leave(force=force))
        try:
            membership.confirm(written)
        except OSError:
            asyncio.run(old.stay())
            raise
        message = f"this node uses {StoreIdentity.of(written.store)} instead of {StoreIdentity.of(before.store)}"
        notes += filter(None, [command_log.record(written, "store-confirm", message, {"forced": force})])
        if before.store.kind is StoreKind.SANLOCK:  # its watchdog would reset the node once the old disk is removed
            try:
                LockSpaces(in_use=lambda: False).leave()
            except EnforcerError as error:
                notes.append(f"{error}: {error.hint}" if error.hint else str(error))
        if before.store.kind is StoreKind.KUBERNETES and (labelled := unlabel(before)):
            notes.append(labelled)
    return notes


def _check_watchdog(written: Settings) -> None:
    """Raises EnforcerError if the next keeper would not feed a watchdog that cannot be stopped."""
    run_dir = Path(written.paths.run_dir)
    terms = settings_terms.read(run_dir)
    if terms is None or not settings_terms.watchdog_never_stops(run_dir):
        return
    fed = written.lost.tiers(Path("/proc/cpuinfo").read_text(errors="replace")).watchdog_s
    if not fed or written.lost.watchdog != terms.lost.watchdog:
        keep = "keep it in [lost]; or " if written.store.kind is terms.store.kind else ""
        raise EnforcerError(
            f"{terms.lost.watchdog} has nowayout, and would reset this node under the new settings",
            hint=f"{keep}boot with enforcer=off, and run {CONFIRM} then",
        )


@contextlib.contextmanager
def _stopped(runner: Runner | None) -> Iterator[None]:
    """Stop the units that run, and start them again whatever happens."""
    running = [unit for unit in _LOCKS if runner and not runner(("systemctl", "-q", "is-active", unit))[0]]
    with contextlib.ExitStack() as after:
        if runner and running:
            if bound := [name for unit in running for name in units.requiring(unit)]:
                raise EnforcerError(f"a restart of enforcerd would restart {bound[0]} too", hint=units.NOT_REQUIRES)
            after.callback(PairServices(runner).run, ("systemctl", "start", *running))
            for unit in running:
                PairServices(runner).run(("systemctl", "stop", unit))
        yield


@contextlib.contextmanager
def _locked(run_dir: Path) -> Iterator[None]:
    """Keep keeper and daemon from starting. Raises EnforcerError if one runs."""
    run_dir.mkdir(parents=True, exist_ok=True, mode=0o755)
    with contextlib.ExitStack() as after:
        for program, name in _LOCKS.items():
            descriptor = os.open(run_dir / name, os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            after.callback(os.close, descriptor)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                hint = f"stop enforcerd and enforcer-keeper, and run {CONFIRM}"
                raise EnforcerError(f"{program} runs, and systemd has not started it", hint=hint) from None
        yield
