# SPDX-License-Identifier: GPL-2.0-or-later
"""Detects hosts that have stopped renewing, by this process's clock, long before sanlock does.

This proves no silence. It only says when a host may be preempted at the storage, so a mistake costs that host its LUNs
and never gives a second writer.
"""

from __future__ import annotations

from collections.abc import Mapping

from enforcer.stores.sanlock.area import DeltaLease

STILL_TIMEOUTS = 6  # sanlock renews every 2 io_timeouts, so three renewals are missing
OWN_TIMEOUTS = 4


class StandstillDetector:
    """Tracks the delta leases over successive reads of the lock space.

    Times are nanoseconds of the boot clock.
    """

    def __init__(self, host_id: int, io_timeout_s: int) -> None:
        """Start without a read. ``io_timeout_s``: for a host that does not write its own."""
        self._host_id, self._io_timeout_s = host_id, io_timeout_s
        self._since: dict[int, tuple[DeltaLease, int]] = {}  # host id -> its delta lease, and the end of the first read

    def record_read(self, deltas: Mapping[int, DeltaLease], began_ns: int, ended_ns: int) -> frozenset[int]:
        """Note one more read. Returns the other hosts whose delta lease has stood still for long enough."""
        known = {host: first for host, first in self._since.items() if deltas.get(host) == first[0]}
        self._since = {host: known.get(host, (delta, ended_ns)) for host, delta in deltas.items() if delta.timestamp}
        if self._is_stalled(self._host_id, OWN_TIMEOUTS, ended_ns):
            # This host cannot renew either. If the disk was away for all, the others need time to renew again.
            own = self._since[self._host_id]
            self._since = {host: (delta, ended_ns) for host, (delta, _) in self._since.items()} | {self._host_id: own}
        others = self._since.keys() - {self._host_id}
        return frozenset(host for host in others if self._is_stalled(host, STILL_TIMEOUTS, began_ns))

    def _is_stalled(self, host: int, timeouts: int, now_ns: int) -> bool:
        if host not in self._since:
            return False
        delta, since_ns = self._since[host]
        return now_ns - since_ns >= timeouts * (delta.io_timeout_s or self._io_timeout_s) * 1_000_000_000
