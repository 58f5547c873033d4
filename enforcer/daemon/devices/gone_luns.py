# SPDX-License-Identifier: GPL-2.0-or-later
"""Decide when a part may forget a LUN. The volumes of a cloud come and go forever."""

from __future__ import annotations

import time
from collections.abc import Iterable

from enforcer.daemon.devices.devices import Devices

GONE_S = 600.0  # a LUN that moves, or that has lost its paths, is back by then


class GoneLuns:
    """Detects LUNs that no node has any more. Each part has its own instance."""

    def __init__(self, devices: Devices) -> None:
        self._devices = devices
        self._absent = set[str]()  # at the last check
        self._due_s = 0.0

    def select_gone(self, luns: Iterable[str]) -> set[str]:
        """Select the LUNs that no node had at two checks in a row.

        Between checks it costs nothing, and selects none.
        """
        if time.monotonic() < self._due_s:
            return set()
        self._due_s = time.monotonic() + GONE_S
        absent = {
            lun
            for lun in luns
            if not self._devices.catalogue.on_lun(lun) and lun not in self._devices.other_nodes.nodes_by_lun()
        }
        gone, self._absent = absent & self._absent, absent - self._absent
        return gone
