# SPDX-License-Identifier: GPL-2.0-or-later
"""Feeds the watchdog from a thread of its own, which waits for no store, no disk and no log.

It is fed before the last moment that ``model/deadlines.py`` allows, whatever is in use. After that it is fed only if
nothing guarded is in use here: a node that can write to nothing need not be reset.

**That check is reliable.** It is made after the kernel's deadline has passed, which is never later than the last
keep-alive. From then on the guard lets nothing begin, and what it let through before was counted before it was judged
(bpf/guard.h, gate.h). So a count of zero stays zero until the deadline is moved, which only this process does, after a
renewal. An orderly stop makes the deadline pass first, for the same reason.

An open that waits for its verdict, or was refused, is no use. Otherwise a node would be reset that only tries to use
what another one has.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path

from enforcer.keeper.watchdog import NoWatchdog, Watchdog, programmed_s
from enforcer.kernel.abi import GuardFlag, GuardState
from enforcer.kernel.tables import Tables
from enforcer.model.disks.resource import DevNum
from enforcer.util.clock import boot_ns

FEEDS_PER_TIMEOUT = 5  # within the time-out that was set on the device


def may_feed(now_ns: int, last_pet_ns: int, *, cut_failed: bool, in_use: Callable[[], bool]) -> bool:
    """Return True if the watchdog may be fed now."""
    return (now_ns < last_pet_ns and not cut_failed) or not in_use()


def has_guarded_use(tables: Tables, cut: Callable[[], frozenset[DevNum]] = frozenset) -> bool:
    """Return True if a guarded device may be written to from here.

    ``cut()`` returns the devices that are cut off for sure.

    A lease that is live counts although nothing is counted: what began before the kernel counted is not.
    """
    off, readers = cut(), set(tables.readers.iter_keys())
    for key in tables.guard.iter_keys():
        entry, counts = tables.guard.get(key), tables.ledger.get(key)
        if (
            entry is None
            or entry.state == GuardState.UNGUARDED
            or DevNum.from_kernel(int.from_bytes(key, "little")) in off
        ):
            continue
        if entry.flags & GuardFlag.AUDIT:
            continue
        if entry.state == GuardState.LIVE or entry.token:  # the lease is live, but admits no new use
            return True
        if counts is None or key in readers:
            continue
        # while a lease is being released, a file may have its permit already and not be marked so
        refused = 0 if entry.state == GuardState.CLOSING else counts.unpermitted
        if counts.uses > refused or counts.inflight > 0:
            return True
    return False


class WatchdogFeeder:
    """Opens the device as soon as it may be fed, and feeds it.

    Its last problem is in ``error``.
    """

    def __init__(
        self,
        path: str | Path,
        watchdog_s: float,
        *,
        in_use: Callable[[], bool],
        cut_failed: Callable[[], bool],
        open_device: Callable[..., Watchdog],
        clock_ns: Callable[[], int] = boot_ns,
    ) -> None:
        """Set up the feeder.

        ``watchdog_s`` is W. ``in_use()`` may raise OSError or EnforcerError, which counts as use.
        """
        self._path, self._watchdog_s, self._in_use, self._cut_failed = path, watchdog_s, in_use, cut_failed
        self._open_device, self._clock_ns = open_device, clock_ns
        self._device: Watchdog | None = None
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self.last_pet_ns = 0  # boot clock; written by the keeper after each renewal
        self.error = "it was not opened yet"

    @property
    def armed(self) -> bool:
        """True while the device is ours and is fed: only then it may be promised."""
        return self._device is not None and not self.error

    def start(self) -> None:
        """Start the thread, and return at once."""
        self._thread = threading.Thread(target=self._run, name="watchdog", daemon=True)
        self._thread.start()

    def feed_once(self) -> None:
        """Feed the watchdog once, if that is allowed.

        Raises nothing.
        """
        try:
            if not may_feed(
                self._clock_ns(), self.last_pet_ns, cut_failed=self._cut_failed(), in_use=self._may_be_in_use
            ):
                return
            if self._device is None:  # not before it may be fed, because setting its timeout feeds it
                self._device = self._open_device(self._path, self._watchdog_s, idle=not self._may_be_in_use())
            self._device.feed()
            self.error = ""
        except NoWatchdog as error:
            self.error = f"{error}; {error.hint}" if error.hint else str(error)
        except OSError as error:
            self.error = f"{self._path} takes no keep-alive: {error.strerror}"

    def stop(self) -> bool:
        """Stop feeding, and disarm the watchdog if nothing is in use.

        The kernel's deadline must have passed already. Returns True if the watchdog was disarmed.
        """
        self._stopping.set()
        if self._thread is not None:
            self._thread.join()
        device, self._device = self._device, None
        if device is None:
            return False
        if self._may_be_in_use():
            device.close_running()
            return False
        try:
            device.stop()
        except OSError as error:
            self.error = f"{self._path}: {error.strerror}"
            return False
        return True

    def _may_be_in_use(self) -> bool:
        try:
            return self._in_use()
        except Exception:  # an uncertain state counts as a use
            return True

    def _run(self) -> None:
        while not self._stopping.wait(programmed_s(self._watchdog_s) / FEEDS_PER_TIMEOUT):
            self.feed_once()
