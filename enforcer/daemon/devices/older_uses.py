# SPDX-License-Identifier: GPL-2.0-or-later
"""The one record of older uses, which began before the kernel counted.

Every device that is open at the daemon's start may have one. Each observation has its time, and an old one replaces no
newer one. :meth:`OlderUses.may_write` keeps a lease. Only :meth:`OlderUses.seen_since` admits a writer or raises an
alarm, because a scan may take minutes, and what it reports may be over.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from enum import Enum, auto
from typing import NamedTuple

from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage.usage.scan import Usage
from enforcer.util.clock import boot_ns


class OlderUse(NamedTuple):
    """An older use. ``lasting``: nothing can show it again, so it counts until the device is closed."""

    description: str
    usage: Usage
    lasting: bool = False


class OlderUseState(Enum):
    """Knowledge of whether a device has an older use."""

    UNKNOWN = auto()  # no scan has ended, or one has found a user that it could not tell from a counted one
    HIDDEN = auto()  # a scan has found only users with counted files, who may have an older file too
    SEEN = auto()
    NOT_FOUND = auto()  # a scan can miss a use, so a later one may correct this
    CLOSED = auto()  # the kernel has counted no opener, and each later use is counted


class _Entry(NamedTuple):
    state: OlderUseState
    at_ns: int = 0  # boot clock before the observation began
    use: OlderUse | None = None


_NEW = _Entry(OlderUseState.NOT_FOUND)
_POSSIBLE = (OlderUseState.UNKNOWN, OlderUseState.HIDDEN, OlderUseState.SEEN)


class OlderUses:
    """Record of older uses, by device.

    No method opens a disk, so all can run on the daemon's loop. ``above(dev)`` lists the devices on a device.
    """

    def __init__(self, known: Collection[DevNum], above: Callable[[DevNum], Iterable[Device]]) -> None:
        self.known = known
        self._above = above
        self._is_open: Callable[[DevNum], bool | None] = lambda _: None
        self._entries: dict[DevNum, _Entry] = {}
        self._in_state: dict[OlderUseState, set[DevNum]] = {state: set() for state in OlderUseState}
        self.started = False
        self.listeners: list[Callable[[DevNum], None]] = []  # are notified that a use was seen, or has ended

    def start(self, is_open: Callable[[DevNum], bool | None]) -> None:
        """Mark the devices that may be open as uncertain.

        ``is_open`` asks the kernel, and returns None without an answer. No caller waits yet. Later its own open would
        count too, because btrfs opens its disks before it asks.
        """
        self._is_open = is_open
        self.started = True
        for dev in [dev for dev in self.known if self.use(dev) is None]:
            self._put(dev, _Entry(OlderUseState.CLOSED if self.is_closed(dev) else OlderUseState.UNKNOWN))

    # -- questions -----------------------------------------------------------------------------------------------------

    def may_write(self, dev: DevNum) -> bool:
        """Return True if an older use may still exist. Any uncertainty counts."""
        return self.state(dev) in _POSSIBLE

    def seen_since(self, dev: DevNum, since_ns: int = 0) -> bool:
        """Return True if an older use was seen at that time or later, and is not known to have ended."""
        return self.state(dev) is OlderUseState.SEEN and self.seen_ns(dev) >= since_ns

    def seen_ns(self, dev: DevNum) -> int:
        """Return the boot clock at which an older use was last known to go on, or 0."""
        _, at_ns, use = self._entries.get(dev, _NEW)
        return 0 if use is None else boot_ns() if use.lasting else at_ns

    def state(self, dev: DevNum) -> OlderUseState:
        """Return the state of a device. Where a use is possible, the kernel is asked first."""
        if self._entries.get(dev, _NEW).state in _POSSIBLE and self.is_closed(dev):
            self._update(dev, _Entry(OlderUseState.CLOSED, boot_ns()))
        return self._entries.get(dev, _NEW).state

    def use(self, dev: DevNum) -> OlderUse | None:
        """Return the use that was seen last, without asking the kernel."""
        return self._entries.get(dev, _NEW).use

    def devices_in(self, *states: OlderUseState) -> set[DevNum]:
        """List the devices that were last in one of these states, also those that have gone."""
        return set[DevNum]().union(*(self._in_state[state] for state in states))

    def is_closed(self, dev: DevNum) -> bool:
        """Return True if the kernel reports that nobody has the device open."""
        return self._is_open(dev) is False

    def is_open_directly(self, dev: DevNum) -> bool:
        """Return True if a device is open, and no map or open device above it explains that."""
        if not self._is_open(dev):
            return False
        return not any(each.name.startswith("dm-") or self._is_open(each.dev) for each in self._above(dev))

    def any_open(self, devices: Iterable[DevNum]) -> bool:
        """Return True if a device that may have an older use is open directly, according to the kernel."""
        return any(self.may_write(dev) and self.is_open_directly(dev) for dev in devices)

    # -- reports -------------------------------------------------------------------------------------------------------

    def record_seen(self, dev: DevNum, use: OlderUse, at_ns: int) -> None:
        """Record a use.

        On a device that was closed, only an export or a write can show that the counts miss one.
        """
        if use.usage.export or use.lasting or self.state(dev) is not OlderUseState.CLOSED:
            self._update(dev, _Entry(OlderUseState.SEEN, at_ns, use))

    def record_unclear(self, dev: DevNum, at_ns: int, *, only_counted: bool) -> None:
        """Record a scan that found users who may be counted ones.

        It settles nothing, and makes no settled device uncertain again.
        """
        if self.state(dev) in (OlderUseState.UNKNOWN, OlderUseState.HIDDEN):
            self._update(dev, _Entry(OlderUseState.HIDDEN if only_counted else OlderUseState.UNKNOWN, at_ns))

    def record_not_found(self, dev: DevNum, at_ns: int) -> None:
        """Record a scan that found no use."""
        if self._entries.get(dev, _NEW).state in _POSSIBLE:
            self._update(dev, _Entry(OlderUseState.NOT_FOUND, at_ns))

    def record_suspicion(self, dev: DevNum, *, written: bool) -> None:
        """Record a sign that the counts miss a use, so that the next scan is trusted.

        A write also keeps a lease.
        """
        state = self.state(dev)
        if state is OlderUseState.CLOSED or (written and state is OlderUseState.NOT_FOUND):
            self._update(dev, _Entry(OlderUseState.HIDDEN if written else OlderUseState.NOT_FOUND, boot_ns()))

    def record_ended(self, dev: DevNum) -> None:
        """Record that the seen use has ended, or that its device has gone. No listener is notified."""
        if self.use(dev) is not None:
            self._put(dev, _Entry(OlderUseState.NOT_FOUND, boot_ns()))

    def _update(self, dev: DevNum, entry: _Entry) -> None:
        before = self._entries.get(dev, _NEW)
        if entry.at_ns < before.at_ns:
            return
        self._put(dev, entry)
        for listener in self.listeners if entry.use or before.use else ():
            listener(dev)

    def _put(self, dev: DevNum, entry: _Entry) -> None:
        self._in_state[self._entries.get(dev, _NEW).state].discard(dev)
        self._in_state[entry.state].add(dev)
        self._entries[dev] = entry
