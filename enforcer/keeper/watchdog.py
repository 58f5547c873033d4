# SPDX-License-Identifier: GPL-2.0-or-later
"""Opens, verifies, feeds and stops one watchdog device.

See linux/watchdog.h and Documentation/watchdog/watchdog-api.rst.

**Half the timeout.** A process that is killed closes the device, and the kernel feeds the watchdog once more when it is
closed without the magic character (watchdog_release, drivers/watchdog/watchdog_dev.c). A process that was stopped
between its read of the clock and its ioctl feeds once when it goes on. Either may come at any moment before the machine
is reset. So the device is programmed with half of W: after one late keep-alive it still fires within W.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import struct
from dataclasses import dataclass
from enum import IntFlag
from pathlib import Path
from typing import Protocol

from enforcer.util.errors import EnforcerError


class WatchdogOption(IntFlag):
    """The relevant options of struct watchdog_info."""

    SETTIMEOUT = 0x0080
    MAGICCLOSE = 0x0100
    ALARMONLY = 0x0400
    KEEPALIVEPING = 0x8000


def _ior(number: int, size: int, direction: int = 2) -> int:
    return direction << 30 | size << 16 | ord("W") << 8 | number


GETSUPPORT = _ior(0, 40)
KEEPALIVE = _ior(5, 4)
SETTIMEOUT = _ior(6, 4, 3)
GETTIMEOUT = _ior(7, 4)


class NoWatchdog(EnforcerError):
    """The device cannot be relied upon, or is not there."""


class Watchdog(Protocol):
    """A watchdog that can be fed."""

    def feed(self) -> None:
        """Send one keep-alive.

        Raises OSError.
        """

    def stop(self) -> None:
        """Disarm the watchdog.

        With nowayout the machine is reset nevertheless. Raises OSError.
        """

    def close_running(self) -> None:
        """Close the device, and leave the watchdog running."""


@dataclass(frozen=True, slots=True)
class WatchdogSupport:
    """The answer to WDIOC_GETSUPPORT."""

    options: WatchdogOption
    identity: str

    def problem(self) -> str:
        """Return why no promise can be built upon this driver, or ""."""
        if self.options & WatchdogOption.ALARMONLY:
            return "it only sounds an alarm"
        if not self.options & WatchdogOption.SETTIMEOUT:
            return "its time-out cannot be set"
        if not self.options & WatchdogOption.KEEPALIVEPING:
            return "it takes no keep-alive"
        if not self.options & WatchdogOption.MAGICCLOSE:
            return "a keeper that is killed would stop it"
        return ""


class WatchdogDevice:
    """A watchdog that is running and ours; the kernel gives it to one process at a time."""

    def __init__(self, fd: int, support: WatchdogSupport, timeout_s: int) -> None:
        self._fd = fd
        self.support, self.timeout_s = support, timeout_s

    def feed(self) -> None:
        fcntl.ioctl(self._fd, KEEPALIVE, bytearray(4))

    def stop(self) -> None:
        try:
            os.write(self._fd, b"V")
        finally:
            os.close(self._fd)

    def close_running(self) -> None:
        os.close(self._fd)


def programmed_s(watchdog_s: float) -> int:
    """Return the timeout to set in the device, for W = ``watchdog_s``."""
    return max(1, int(watchdog_s / 2))


def open_watchdog(path: str | Path, watchdog_s: float, *, idle: bool) -> WatchdogDevice:
    """Open a watchdog, which starts it, or takes it over while it runs.

    The open alone does not feed it. ``watchdog_s`` is W. ``idle`` means that nothing guarded is in use here, so an
    unfit device may be stopped again. Otherwise it is left as it is, because an earlier keeper may have promised that
    it fires. Raises NoWatchdog.
    """
    try:
        fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    except OSError as error:
        raise NoWatchdog(f"{path} cannot be opened: {error.strerror}", hint=_hint(error.errno)) from error
    try:
        support = _support(fd, path)
    except NoWatchdog:
        os.close(fd)  # nothing was started that could be stopped
        raise
    try:
        if problem := support.problem():
            raise NoWatchdog(f"{path} ({support.identity}) is of no use: {problem}", hint="name another device")
        return WatchdogDevice(fd, support, _set_timeout(fd, path, support, programmed_s(watchdog_s)))
    except NoWatchdog:
        with contextlib.suppress(OSError):
            if idle:
                os.write(fd, b"V")
        os.close(fd)
        raise


def _support(fd: int, path: str | Path) -> WatchdogSupport:
    answer = bytearray(40)
    try:
        fcntl.ioctl(fd, GETSUPPORT, answer)
    except OSError as error:
        raise NoWatchdog(f"{path} is not a watchdog: {error.strerror}", hint="ls /dev/watchdog*") from error
    options, _, identity = struct.unpack("II32s", answer)
    return WatchdogSupport(WatchdogOption(options), identity.partition(b"\0")[0].decode("ascii", "replace"))


def _set_timeout(fd: int, path: str | Path, support: WatchdogSupport, wanted_s: int) -> int:
    buffer = bytearray(struct.pack("i", wanted_s))
    try:
        fcntl.ioctl(fd, SETTIMEOUT, buffer)  # feeds it as well
        fcntl.ioctl(fd, GETTIMEOUT, buffer)
        (timeout_s,) = struct.unpack("i", buffer)
        wrong = "" if 0 < timeout_s <= wanted_s else f"it waits for {timeout_s} s instead"
    except OSError as error:
        timeout_s, wrong = 0, f"{error.strerror}"
    if wrong:
        what = f"{path} ({support.identity}) does not fire after {wanted_s} s, half of watchdog_timeout: {wrong}"
        raise NoWatchdog(what, hint="raise watchdog_timeout")
    return int(timeout_s)


def _hint(number: int | None) -> str:
    if number == errno.EBUSY:
        return "another process feeds it (systemd's RuntimeWatchdogSec, sbd, wdmd); give the keeper a device of its own"
    if number in (errno.ENOENT, errno.ENODEV, errno.ENXIO):
        return "load the driver of this machine's watchdog, or softdog, before the keeper starts"
    return ""
