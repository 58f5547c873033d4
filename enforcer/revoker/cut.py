# SPDX-License-Identifier: GPL-2.0-or-later
"""Carries out the cut when the session is not renewed in time, or else resets the machine.

The cut kills the commands, shuts the filesystems down, removes the disks, and proves that.

The thread that keeps the time touches no device. What may hang is done by workers that exist from the start, so that
nothing has to be allocated when memory may have to be swapped to the very disk that is cut. Whatever a worker cannot
prove by the end of the budget is not proven, and then a reset keeps the promise.

From the deadline on the devices stay cut until a session is live again. Whatever is promised meanwhile, or comes back
by itself, is cut too. Nothing is restored here: enforcerd does that, once nothing uses the device. ``ways.py`` has the
kinds of devices.
"""

from __future__ import annotations

import contextlib
import logging
import os
import queue
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from enforcer.linux.files import fs_shutdown
from enforcer.linux.files.late_writes import LateWrites
from enforcer.linux.presence import exists
from enforcer.node import cgroups, removals, run_files
from enforcer.node.named_lease_file import NAMED, read_named
from enforcer.node.removals import Kind, Removal
from enforcer.node.run_files import HEARTBEAT_NS, KeeperDeadline, Promise, RevokerHeartbeat
from enforcer.revoker.controls import Controls
from enforcer.revoker.ways import Way, way_of
from enforcer.util.clock import boot_ns
from enforcer.util.escape import for_terminal

log = logging.getLogger("enforcer-revoker")
WORKERS = 8
TICK_S = 0.1
SETTLE_S = 0.01  # between two tries to cut a device
LATE_NS = 1_000_000_000  # what a cut that begins late gets at least
GRACE = 0.25  # part of the budget that filesystems get before the disks go
RECHECK_NS = 1_000_000_000  # how often a disk that was cut is checked


class CutWorkers:
    """Threads for jobs that may hang.

    One that hangs is lost for good; the thread that keeps the time does not wait for it.
    """

    def __init__(self, count: int = WORKERS) -> None:
        self._jobs: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        for number in range(count):
            threading.Thread(target=self._work, name=f"cut-{number}", daemon=True).start()

    def _work(self) -> None:
        while True:
            job = self._jobs.get()
            try:
                job()
            except Exception as error:  # the proof is missing then, which is what counts
                log.error("%s", error)

    def start(self, job: Callable[[], object]) -> threading.Event:
        """Run a job in a worker, and return an event that is set when it has ended without an error."""
        done = threading.Event()

        def run() -> None:
            job()
            done.set()

        self._jobs.put(run)
        return done


class Revoker:
    """Cuts the promised devices off when the deadline passes.

    ``reset(why)`` must not return on a real machine. ``tick()`` is one check, which the caller repeats for ever.
    """

    def __init__(
        self,
        run_dir: Path,
        reset: Callable[[str], None],
        *,
        report: Callable[[str], None] = log.critical,
        root: Path = Path("/"),
        controls: Controls | None = None,
    ) -> None:
        self._run_dir, self._reset, self._report, self._root = run_dir, reset, report, root
        self._workers, self._shutdowns = CutWorkers(), CutWorkers()  # a filesystem that hangs must not keep a disk on
        self._controls, self._deletions = controls or Controls(root), CutWorkers()
        self._late = LateWrites()
        self._deadline: KeeperDeadline | None = None
        self._promises: tuple[Promise, ...] = ()
        self._groups: dict[Path, str] = {}  # control group of a command that has to end -> name of its lease
        self._disks: dict[str, Way] = {}
        self._wanted: set[str] = set()  # the disks that are promised now
        self._luns: dict[str, tuple[str, ...]] = {}  # by disk, as they were promised last
        self._file_stamps: dict[str, tuple[int, int, int]] = {}
        before = run_files.read_heartbeat(run_dir)  # of the one before us in this boot
        # disk -> when it was last seen to be silent
        self._cut: dict[str, int] = dict.fromkeys(before.cut, 0) if before is not None else {}
        self._confirmed_ns = self._beat_ns = 0
        self._failed = self._unknown = ""
        self._proven = False  # all that was promised has been silent once since the deadline
        self._known_ns = 0  # when every promised device could be opened last

    @property
    def due_ns(self) -> int | None:
        """The time at which the cut has to begin; None if nothing is promised.

        A promise without a deadline is overdue.
        """
        if not self._promises and not self._groups:
            return None
        return self._deadline.stop_ns if self._deadline is not None else 0

    def pause_s(self) -> float:
        """Return the seconds to wait before the next tick."""
        due_ns, now = self.due_ns, boot_ns()
        left_s = (due_ns - now) / 1e9 if due_ns is not None and due_ns > now else TICK_S
        return min(TICK_S, left_s)

    def tick(self) -> None:
        """Read what has changed, write a heartbeat, and cut if it is time."""
        self._refresh()
        self._beat()
        due_ns = self.due_ns
        if due_ns is None or boot_ns() < due_ns:
            self._proven = False
            self._forget_restored()
            return
        # a command may hang on a disk until that is cut: so both are under way together
        ending, end_ns = self._groups, max(due_ns + self._budget_ns, boot_ns() + LATE_NS)
        ended = self._workers.start(partial(self._kill_commands, tuple(ending), end_ns)) if ending else None
        # a device that is just coming back may lack its files for a moment
        if self._unknown and not (self._proven and boot_ns() < self._known_ns + self._budget_ns):
            self.reset_machine(self._unknown)
        promised = (disk for name, disk in self._disks.items() if name in self._wanted)
        missing = [disk for disk in promised if boot_ns() - self._cut.get(disk.name, 0) > RECHECK_NS]
        if missing:
            self._cut_devices(missing, due_ns)
        if ended is not None:
            self._await_commands(ended, end_ns)

    def may_exit(self, *, keeper_runs: bool) -> bool:
        """Return True if nobody relies on this process.

        That is so if nothing is promised, all of it is cut, or the keeper goes on renewing.

        Then another one can be started in time. At shutdown the keeper has ended before, and what could not be
        unmounted may be written to for longer than the session lasts.
        """
        if keeper_runs or not (self._promises or self._groups):
            return True
        return not self._groups and not self._disks.keys() - self._cut.keys()

    def is_overdue(self) -> bool:
        """True if the time for the cut is over and it is not proven."""
        due_ns = self.due_ns
        if due_ns is None or boot_ns() < due_ns + self._budget_ns:
            return False
        return bool(self._unknown or self._groups or self._disks.keys() - self._cut.keys())

    def reset_machine(self, why: str) -> None:
        """Reset the machine, because the promise cannot be kept otherwise."""
        self._fail(f"it is not certain that nothing more is written ({why}): this machine is reset")
        self._reset(self._failed)

    @property
    def _budget_ns(self) -> int:
        return int((self._deadline.cut_s if self._deadline is not None else 0.0) * 1e9)

    def _refresh(self) -> None:
        # what cannot be read ends the pass without a sign of life, and what was published last holds
        if stamp := self._stamp_if_changed(run_files.DEADLINE):
            self._deadline = run_files.read_deadline(self._run_dir)
            self._file_stamps[run_files.DEADLINE] = stamp
        if stamp := self._stamp_if_changed(run_files.PROMISED):
            self._promises = run_files.read_promises(self._run_dir)
            self._file_stamps[run_files.PROMISED] = stamp
            self._refresh_luns()
        if stamp := self._stamp_if_changed(NAMED):
            promised = {Path(lease.group): lease.name for lease in read_named(self._run_dir) if lease.promised}
            self._groups = {group: name for group, name in promised.items() if exists(group)}  # or it has ended
            self._file_stamps[NAMED] = stamp
        self._unknown = ""
        for name in sorted((self._wanted | self._cut.keys()) - self._disks.keys()):
            try:
                self._disks[name] = way_of(name, self._controls, self._deletions.start)
            except OSError as error:
                self._unknown = f"{name}: {error}"
        if not self._unknown:
            self._known_ns = boot_ns()
        for name in self._disks.keys() - self._wanted - self._cut.keys():
            self._disks.pop(name).close()
            self._luns.pop(name, None)

    def _refresh_luns(self) -> None:
        """Update the LUNs of each promised device.

        A name that is promised for other LUNs than before may be another device now, so it is reopened.
        """
        resources: dict[str, list[str]] = {}
        for promise in self._promises:
            for name in promise.lowest:
                resources.setdefault(name, []).extend(promise.resources)
        self._wanted = set(resources)
        for name, found in resources.items():
            now = tuple(sorted({each.partition("/")[0] for each in found}))
            if now != self._luns.get(name) and name in self._disks:
                self._disks.pop(name).close()
            self._luns[name] = now

    def _stamp_if_changed(self, name: str) -> tuple[int, int, int] | None:
        """Return inode, mtime and size if the file has changed since it was read, else None."""
        try:
            found = os.stat(f"{self._run_dir}/{name}")  # noqa: PTH116, a Path takes longer than the call
        except FileNotFoundError:
            return None
        stamp = (found.st_ino, found.st_mtime_ns, found.st_size)
        return stamp if self._file_stamps.get(name) != stamp else None

    def _beat(self, *, now: bool = False) -> None:
        if not now and boot_ns() - self._beat_ns < HEARTBEAT_NS:
            return
        self._beat_ns = boot_ns()
        try:
            cut = tuple(sorted(self._cut))
            fields = self._beat_ns, os.getpid(), cut, self._confirmed_ns, self._failed, self._unknown
            beat = RevokerHeartbeat(*fields, ends_groups=True, removes=True)
            run_files.write_heartbeat(self._run_dir, beat)
        except OSError as error:
            log.error("no sign of life could be given: %s", error)

    def _fail(self, why: str) -> None:
        if why != self._failed:
            self._failed = why
            self._report(why)
            self._beat(now=True)

    def _kill_commands(self, ending: tuple[Path, ...], end_ns: int) -> None:
        """Kill all these commands at once, and wait for their end.

        Raises TimeoutError if the time is over.
        """
        for group in ending:
            cgroups.mark_lost(group)
            with contextlib.suppress(OSError):
                cgroups.kill(group)
        until_s = time.monotonic() + (end_ns - boot_ns()) / 1e9
        if left := [group.name for group in ending if not cgroups.kill_until_gone(group, until_s)]:
            raise TimeoutError(f"{' '.join(left)} did not end")

    def _await_commands(self, ended: threading.Event, end_ns: int) -> None:
        self._await(ended, end_ns)
        if not ended.is_set():
            self.reset_machine(f"a command under a lease did not end within {self._budget_ns / 1e9:g} s")
            return
        names = ", ".join(map(for_terminal, self._groups.values()))
        self._report(f"the session was not renewed: what ran under these leases was ended: {names}")
        self._groups = {}  # nobody can enter them any more

    def _cut_devices(self, disks: list[Way], due_ns: int) -> None:
        """Cut these devices, prove it, or reset."""
        # No old use leads to a device that comes after the proof, and the guard lets no new one begin.
        end_ns = max((boot_ns() if self._proven else due_ns) + self._budget_ns, boot_ns() + LATE_NS)
        first = [disk.name for disk in disks if disk.name not in self._cut]
        if first:
            late_s = (boot_ns() - due_ns) / 1e9
            self._report(
                f"the session was not renewed: {' '.join(first)} are cut off, {late_s:.2f} s after the deadline"
            )
            self._shut_down(first, boot_ns() + int(self._budget_ns * GRACE))
        disks = sorted(disks, key=lambda disk: disk.kind is Kind.TABLE)  # a map waits for its paths, so they go first
        proven = {disk.name: self._workers.start(partial(self._sever_until_proven, disk, end_ns)) for disk in disks}
        for done in proven.values():
            self._await(done, end_ns)
        if open_ := [name for name, done in proven.items() if not done.is_set()]:
            self.reset_machine(f"{' '.join(open_)}: not cut off within {self._budget_ns / 1e9:g} s")
            return
        self._cut.update(dict.fromkeys(proven, boot_ns()))
        self._proven = self._proven or not self._unknown
        if first:
            self._confirmed_ns = boot_ns()
            took_s = (self._confirmed_ns - due_ns) / 1e9
            self._report(f"{' '.join(first)}: nothing is written any more, {took_s:.2f} s after the deadline")
            self._beat(now=True)

    def _record_removal(self, disk: Way) -> None:
        """Record how to restore a device.

        If that fails, the cut goes on.
        """
        try:
            addresses = disk.addresses()
        except OSError as error:
            log.error("%s may not come back by itself: %s", disk.name, error)
            return
        for address in addresses:
            removal = Removal(disk.name, disk.kind, address, self._luns.get(disk.name, ()))
            try:
                removals.record_removal_or_defer(self._run_dir, removal, self._late)
            except OSError as error:
                log.error("%s comes back only when its note can be written: %s", disk.name, error)

    def _sever_until_proven(self, disk: Way, end_ns: int) -> None:
        """Sever a device until it is cut for good.

        Raises TimeoutError if the time is over.
        """
        self._record_removal(disk)  # first, because its address goes with it
        why = "it is still there"
        while True:
            try:
                if disk.sever():
                    return
            except OSError as error:  # it may be just coming or going
                why = str(error)
            if boot_ns() > end_ns:
                raise TimeoutError(f"{disk.name} could not be cut: {why}")
            time.sleep(SETTLE_S)

    def _shut_down(self, disks: list[str], end_ns: int) -> None:
        """Shut down the filesystems on these disks, as many as answer before ``end_ns``."""
        devs = [promise.dev for promise in self._promises if set(promise.lowest) & set(disks)]
        ended: queue.SimpleQueue[threading.Event] = queue.SimpleQueue()

        def each() -> None:
            for dev, path in fs_shutdown.reachable_mounts(devs, self._root):
                ended.put(self._shutdowns.start(partial(fs_shutdown.shut_down, dev, path)))

        scanned = self._shutdowns.start(each)
        self._await(scanned, end_ns)
        while not ended.empty():
            self._await(ended.get(), end_ns)

    def _await(self, done: threading.Event, end_ns: int) -> None:
        """Wait for a job, and keep writing heartbeats.

        Otherwise the keeper would kill the revoker in the middle of a cut.
        """
        while not done.is_set() and (left_ns := end_ns - boot_ns()) > 0:
            done.wait(min(TICK_S, left_ns / 1e9))
            self._beat()

    def _forget_restored(self) -> None:
        """Forget the cut of the devices that enforcerd has restored, while the session lives."""
        noted = {each.name for each in removals.read_removals(self._run_dir)} if self._cut else set()
        for name in self._cut.keys() & self._disks.keys():
            with contextlib.suppress(OSError):
                if self._disks[name].back(noted=name in noted):
                    del self._cut[name]
