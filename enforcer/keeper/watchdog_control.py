# SPDX-License-Identifier: GPL-2.0-or-later
"""Connects the keeper's watchdog to the session, the gate and the revoker, and stops it in order."""

from __future__ import annotations

import contextlib
import logging
from dataclasses import replace
from pathlib import Path

from enforcer.keeper import watchdog
from enforcer.keeper.watchdog_feeding import WatchdogFeeder, has_guarded_use
from enforcer.kernel import abi
from enforcer.kernel.tables import Tables, open_pinned
from enforcer.model.deadlines import SECOND_NS
from enforcer.model.disks.resource import DevNum
from enforcer.model.guarantee import FencingTiers
from enforcer.node.no_gate import DISARMED
from enforcer.node.run_files import read_deadline, read_heartbeat, read_promises, read_resets
from enforcer.settings.terms import NOWAYOUT, WATCHDOG_RUNS
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

log = logging.getLogger("enforcer-keeper")
_WATCHDOGS = Path("/sys/class/watchdog")


class UseProbe:
    """Checks whether guarded devices are in use, for the watchdog's thread.

    It reads the kernel's tables and two files in memory, and shares no state.
    """

    def __init__(self, pins: Path, run_dir: Path) -> None:
        self._pins, self._run_dir = pins, run_dir
        self._tables: Tables | None = None
        self._pinned_inode = 0

    def tables(self) -> Tables | None:
        """Return the tables of the gate that is in force, or None.

        Raises OSError, KernelError.
        """
        try:
            inode = (self._pins / "maps" / "guard").stat().st_ino
        except FileNotFoundError:
            return None
        if self._tables is None or inode != self._pinned_inode:
            self._tables, self._pinned_inode = open_pinned(self._pins), inode
        return self._tables

    def in_use(self) -> bool:
        """Return True if something guarded may be in use here.

        A gate that is gone may have left uses behind, unless ``enforcer off`` has checked. Where there never was one,
        nothing was ever permitted. What was promised a reset may be in use whatever the tables show. Raises OSError,
        EnforcerError.
        """
        if read_resets(self._run_dir):
            return True
        tables = self.tables()
        if tables is None:
            return self._tables is not None and not (self._run_dir / DISARMED).exists()
        return has_guarded_use(tables, self._cut_devices)

    def cut_has_failed(self) -> bool:
        """Return True if the revoker reports that its cut could not be confirmed."""
        beat = read_heartbeat(self._run_dir)
        return beat is not None and bool(beat.failed)

    def _cut_devices(self) -> frozenset[DevNum]:
        """Return the devices below which the revoker has confirmed the cut of every disk.

        If that is uncertain, it returns none.
        """
        beat = read_heartbeat(self._run_dir)
        if beat is None or not beat.cut or beat.problem(boot_ns()):
            return frozenset()
        try:
            promises = read_promises(self._run_dir)
        except (OSError, ValueError):
            return frozenset()
        off = {p.dev for p in promises if p.lowest and set(p.lowest) <= set(beat.cut)}
        return frozenset(DevNum(*map(int, dev.split(":"))) for dev in off)


class WatchdogController:
    """Runs the keeper's watchdog.

    It also works without one, and then promises no watchdog.
    """

    def __init__(self, path: str, tiers: FencingTiers, *, pins: Path, run_dir: Path) -> None:
        self._tiers, self._path, self._logged = tiers, path, ""
        self._probe = UseProbe(pins, run_dir)
        self._running_file = run_dir / WATCHDOG_RUNS
        self._feeder: WatchdogFeeder | None = None
        if path and tiers.watchdog_s:
            self._feeder = WatchdogFeeder(
                path,
                tiers.watchdog_s,
                in_use=self._probe.in_use,
                cut_failed=self._probe.cut_has_failed,
                open_device=self._open,
            )
            self._feeder.last_pet_ns = _previous_last_pet_ns(run_dir)

    def _open(self, path: str, watchdog_s: float, *, idle: bool) -> watchdog.Watchdog:
        """Start the watchdog, and record for the next keeper that it must be fed.

        Raises NoWatchdog.
        """
        try:
            device = watchdog.open_watchdog(path, watchdog_s, idle=idle)
        except watchdog.NoWatchdog:
            self._forget()  # no keeper can feed it, so the settings may name another one
            raise
        with contextlib.suppress(OSError):
            self._running_file.write_text(NOWAYOUT if _has_nowayout(path) else "")
        return device

    def _forget(self) -> None:
        with contextlib.suppress(OSError):
            self._running_file.unlink()

    @property
    def tiers(self) -> FencingTiers:
        """The guarantees that may be promised now: the watchdog only while it is fed."""
        armed = self._feeder is not None and self._feeder.armed
        return self._tiers if armed else replace(self._tiers, watchdog_s=0.0)

    def start(self) -> None:
        """Start feeding the watchdog."""
        if self._feeder is not None:
            self._feeder.feed_once()
            self._feeder.start()
        elif self._path:
            log.warning("%s is not used: this machine may be paused with its clock (hypervisor_pauses)", self._path)

    def feed_until(self, last_pet_ns: int | None) -> None:
        """Set the last moment at which the watchdog may be fed.

        A renewal or the loss of the session moves it. None leaves it.
        """
        if self._feeder is not None and last_pet_ns is not None:
            self._feeder.last_pet_ns = last_pet_ns

    def log_state(self) -> None:
        """Log each change of the watchdog's state once.

        Its own thread must not log.
        """
        problem = self._feeder.error if self._feeder is not None else ""
        if problem != self._logged:
            self._logged = problem
            log.error("watchdog: %s", problem) if problem else log.info("watchdog: %s is fed", self._path)

    def stop(self) -> None:
        """Let the deadline pass, and disarm the watchdog if nothing is in use.

        Otherwise it runs on, and the deadline is restored.
        """
        if self._feeder is None:
            return
        try:
            tables = self._probe.tables()
            before = tables.deadline.get(0) if tables is not None else None
            if tables is not None and before is not None:
                tables.deadline.put(0, abi.DeadlineEntry(deadline_ns=0, renewed_ns=before.renewed_ns))
            stopped = self._feeder.stop()
            if tables is not None and before is not None and not stopped:
                tables.deadline.put(0, before)
        except (EnforcerError, OSError) as error:
            log.error("watchdog: it was not stopped: %s", error)
            return
        if stopped and not _has_nowayout(self._path):
            self._forget()
        if stopped:
            log.info("watchdog: stopped, nothing guarded is in use")
        else:
            log.warning("watchdog: something guarded is in use, so it runs on: start the keeper again at once")


def _has_nowayout(path: str) -> bool:
    name = Path(path).resolve().name
    with contextlib.suppress(OSError):
        return (_WATCHDOGS / ("watchdog0" if name == "watchdog" else name) / "nowayout").read_text().strip() == "1"
    return False


def _previous_last_pet_ns(run_dir: Path) -> int:
    """Return until when the previous keeper would have fed the watchdog; 0 if it published nothing."""
    try:
        deadline = read_deadline(run_dir)
    except (OSError, ValueError):
        return 0
    return deadline.stop_ns + int(deadline.cut_s * SECOND_NS) if deadline is not None and deadline.stop_ns else 0
