# SPDX-License-Identifier: GPL-2.0-or-later
"""Track the LUNs that appeared after the store's last answer.

It is not yet known whether other nodes see them.
"""

from __future__ import annotations

from enforcer.daemon.devices.catalogue import Catalogue


class NewLuns:
    """A LUN is new until a whole round has begun and ended with it."""

    def __init__(self, devices: Catalogue) -> None:
        self._devices = devices
        self._in_round: tuple[int, frozenset[str]] = (-1, frozenset())
        self.settled = frozenset[str]()

    async def on_round_start(self, _now: object) -> None:
        if self._in_round[0] != self._devices.changes:
            self._in_round = self._devices.changes, self._present()

    async def on_round_end(self, _leases: object) -> None:
        self.settled = self._in_round[1]

    def current(self) -> frozenset[str]:
        return self._present() - self.settled

    def _present(self) -> frozenset[str]:
        return frozenset(each.lun for known in self._devices.known.values() for each in known.device.resources)
