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


class Use(NamedTuple):
    """An older use. ``lasting``: nothing can show it again, so it counts until the device is closed."""

    sentence: str
    found: Usage
    lasting: bool = False


class State(Enum):
    """The answer to "is there an older use?"."""

    UNKNOWN = auto()  # no scan has ended, or one has found a user that it could not tell from a counted one
    HIDDEN = auto()  # a scan has found only users with counted files, who may have an older file too
    SEEN = auto()
    NOT_FOUND = auto()  # a scan can miss a use, so a later one may correct this
    CLOSED = auto()  # the kernel has counted no opener, and each later use is counted


class _Entry(NamedTuple):
    state: State
    at_ns: int = 0  # boot clock before the observation began
    use: Use | None = None


_NEW = _Entry(State.NOT_FOUND)
_POSSIBLE = (State.UNKNOWN, State.HIDDEN, State.SEEN)


class OlderUses:
    """No method opens a disk, so all can run on the daemon's loop. ``above(dev)`` lists the devices on a device."""

    def __init__(self, known: Collection[DevNum], above: Callable[[DevNum], Iterable[Device]]) -> None:
        self.known = known
        self._above = above
        self._is_open: Callable[[DevNum], bool | None] = lambda _: None
        self._entries: dict[DevNum, _Entry] = {}
        self._in_state: dict[State, set[DevNum]] = {state: set() for state in State}
        self.begun = False
        self.listeners: list[Callable[[DevNum], None]] = []  # hear that a use was seen, or has ended

    def begin(self, is_open: Callable[[DevNum], bool | None]) -> None:
        """Doubt the devices that may be open. ``is_open`` asks the kernel, and gives None without an answer.

        No caller waits yet. Later its own open would count too, because btrfs opens its disks before it asks.
        """
        self._is_open = is_open
        self.begun = True
        for dev in [dev for dev in self.known if self.use(dev) is None]:
            self._put(dev, _Entry(State.CLOSED if self.is_closed(dev) else State.UNKNOWN))

    # -- questions -----------------------------------------------------------------------------------------------------

    def may_write(self, dev: DevNum) -> bool:
        """Tell whether an older use may go on. Any doubt counts."""
        return self.state(dev) in _POSSIBLE

    def seen_since(self, dev: DevNum, since_ns: int = 0) -> bool:
        """Tell whether an older use was seen at that time or later, and is not known to have ended."""
        return self.state(dev) is State.SEEN and self.seen_ns(dev) >= since_ns

    def seen_ns(self, dev: DevNum) -> int:
        """Return the boot clock at which an older use was last known to go on, or 0."""
        _, at_ns, use = self._entries.get(dev, _NEW)
        return 0 if use is None else boot_ns() if use.lasting else at_ns

    def state(self, dev: DevNum) -> State:
        """Return the state of a device. Where a use is possible, the kernel is asked first."""
        if self._entries.get(dev, _NEW).state in _POSSIBLE and self.is_closed(dev):
            self._report(dev, _Entry(State.CLOSED, boot_ns()))
        return self._entries.get(dev, _NEW).state

    def use(self, dev: DevNum) -> Use | None:
        """Return the use that was seen last, without asking the kernel."""
        return self._entries.get(dev, _NEW).use

    def all_in(self, *states: State) -> set[DevNum]:
        """List the devices that were last in one of these states, also those that have gone."""
        return set[DevNum]().union(*(self._in_state[state] for state in states))

    def is_closed(self, dev: DevNum) -> bool:
        """Tell whether the kernel says that nobody has a device open."""
        return self._is_open(dev) is False

    def is_open_for_itself(self, dev: DevNum) -> bool:
        """Tell whether a device is open, and neither a map nor an open device above it explains that."""
        if not self._is_open(dev):
            return False
        return not any(each.name.startswith("dm-") or self._is_open(each.dev) for each in self._above(dev))

    def any_open(self, devices: Iterable[DevNum]) -> bool:
        """Tell whether the kernel shows a device that may have an older use as open for its own sake."""
        return any(self.may_write(dev) and self.is_open_for_itself(dev) for dev in devices)

    # -- reports -------------------------------------------------------------------------------------------------------

    def seen(self, dev: DevNum, use: Use, at_ns: int) -> None:
        """Note a use. On a device that was closed, only an export or a write can show that the counts miss one."""
        if use.found.export or use.lasting or self.state(dev) is not State.CLOSED:
            self._report(dev, _Entry(State.SEEN, at_ns, use))

    def unclear(self, dev: DevNum, at_ns: int, *, only_counted: bool) -> None:
        """Note a scan that has found users, which may be counted ones. It settles nothing, and doubts nothing anew."""
        if self.state(dev) in (State.UNKNOWN, State.HIDDEN):
            self._report(dev, _Entry(State.HIDDEN if only_counted else State.UNKNOWN, at_ns))

    def not_found(self, dev: DevNum, at_ns: int) -> None:
        """Note a scan that has found no use."""
        if self._entries.get(dev, _NEW).state in _POSSIBLE:
            self._report(dev, _Entry(State.NOT_FOUND, at_ns))

    def suspect(self, dev: DevNum, *, written: bool) -> None:
        """Note a sign that the counts miss a use, so that the next scan is believed. A write keeps a lease too."""
        state = self.state(dev)
        if state is State.CLOSED or (written and state is State.NOT_FOUND):
            self._report(dev, _Entry(State.HIDDEN if written else State.NOT_FOUND, boot_ns()))

    def ended(self, dev: DevNum) -> None:
        """Note that the seen use has ended, or that its device has gone. No listener hears of it."""
        if self.use(dev) is not None:
            self._put(dev, _Entry(State.NOT_FOUND, boot_ns()))

    def _report(self, dev: DevNum, entry: _Entry) -> None:
        before = self._entries.get(dev, _NEW)
        if entry.at_ns < before.at_ns:
            return
        self._put(dev, entry)
        for hear in self.listeners if entry.use or before.use else ():
            hear(dev)

    def _put(self, dev: DevNum, entry: _Entry) -> None:
        self._in_state[self._entries.get(dev, _NEW).state].discard(dev)
        self._in_state[entry.state].add(dev)
        self._entries[dev] = entry
