# SPDX-License-Identifier: GPL-2.0-or-later
"""The devices that may still have a use from before the counting.

A look cannot tell such a use from a counted one beside it. So every device is doubted at the daemon's start, until it
is *cleared*: the kernel counts no opener, or a look finds no use. Once is enough, because each later use is counted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from enforcer.model.resource import DevNum
from enforcer.workflow.disks.catalogue import Catalogue


class OlderOpens:
    """No method opens a disk, so all can run on the daemon's loop."""

    def __init__(self, catalogue: Catalogue) -> None:
        self._catalogue = catalogue
        self._is_open: Callable[[DevNum], bool | None] = lambda _: None
        self.begun = False
        self.doubted: set[DevNum] = set()
        self.were_closed: set[DevNum] = set()  # cleared by the kernel, which misses no opener as a look may
        self.other_users: set[DevNum] = set()  # the last look found a user of these that has no counted file

    def begin(self, is_open: Callable[[DevNum], bool | None]) -> None:
        """Doubt the devices that may be open. ``is_open`` asks the kernel, and gives None without an answer.

        No caller waits yet. Later its own open would count too, because btrfs opens its disks before it asks.
        """
        self._is_open = is_open
        self.begun = True
        self.doubted = {dev for dev in self._catalogue.known if not self.is_closed(dev)}
        self.were_closed = self._catalogue.known.keys() - self.doubted

    def is_closed(self, dev: DevNum) -> bool:
        """Tell whether the kernel says that nobody has a device open."""
        return self._is_open(dev) is False

    def may_be_used(self, dev: DevNum) -> bool:
        """Tell whether a device is still doubted. The kernel is asked first."""
        if dev in self.doubted and self.is_closed(dev):
            self.doubted.discard(dev)
            self.were_closed.add(dev)
        return dev in self.doubted

    def any_hidden(self, devices: Iterable[DevNum]) -> bool:
        """Tell whether an older use may go on that the last look has found beside counted files."""
        return any(map(self.may_be_used, self.other_users.intersection(devices)))

    def any_open(self, devices: Iterable[DevNum]) -> bool:
        """Tell whether the kernel shows a doubted device as open for its own sake."""
        return any(self.may_be_used(dev) and self.is_open_for_itself(dev) for dev in devices)

    def is_open_for_itself(self, dev: DevNum) -> bool:
        """Tell whether a device is open, and neither a map nor an open device above it explains that."""
        if not self._is_open(dev):
            return False
        return not any(each.name.startswith("dm-") or self._is_open(each.dev) for each in self._catalogue.above(dev))
