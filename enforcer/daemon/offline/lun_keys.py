# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads and removes the keys of one LUN, outside the daemon."""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from enforcer.kernel.tables import open_pinned
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.orphaned_reservations import all_keys
from enforcer.model.reservations.reservation import ReservationReport, ReservationType
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.reservations import commands
from enforcer.storage.reservations.commands import ReservationPort
from enforcer.storage.reservations.keys import is_our_key, is_same_node, key_of_node, new_key
from enforcer.storage.timed_calls import TimedCalls
from enforcer.storage.usage.exclusive_open import probe_exclusive
from enforcer.storage.usage.process_scans import SharedProcessScan
from enforcer.storage.usage.scan import Usage
from enforcer.util.errors import EnforcerError

T = TypeVar("T")
_READ_TIMEOUT_S = 8.0  # for a path's answer; then the next path is asked
_CLAIMS_TIMEOUT_S = 30.0  # for the exclusive opens of all its devices
_CHANGE_TIMEOUT_S = 40.0  # the driver gives up before, so no command is left on its way


def is_foreign(report: ReservationReport) -> bool:
    """Return True if another program has a key or the reservation."""
    return not all(map(is_our_key, all_keys(report))) or report.type not in (0, *ReservationType)


def owner(key: int, nodes: Iterable[str]) -> str:
    """Name the owner of a key, which has only a digest of its node's name."""
    named = (node for node in sorted(nodes) if is_same_node(key, key_of_node(node)))
    return next(named, "another node") if is_our_key(key) else "another program"


class LunKeys:
    """The reservation keys of one LUN.

    ``devices`` are all of this machine, and ``pins`` is where a gate would be. No method waits for ever.
    """

    def __init__(self, lun: str, devices: Iterable[Device], disks: DiskAccess, pins: Path) -> None:
        self.lun = lun
        self._disks = disks
        self._pins = pins
        self._devices = [each for each in devices if any(r.lun == lun for r in each.resources)]
        whole = (each for each in self._devices if not any(r.path for r in each.resources))
        self._paths = [each.dev for each in whole if not each.below and not each.name.startswith("dm-")]

    def report(self) -> ReservationReport:
        """Read the keys and the reservation, trying one path after the other.

        Raises OSError; ENOTSUP if the LUN knows no reservations.
        """
        failed = OSError(errno.ENOLINK, "it has no live path")
        for path in list(self._paths):
            try:
                return self._send(path, lambda port: port.report(), _READ_TIMEOUT_S)
            except OSError as error:
                failed = error
                self._paths.append(self._paths.pop(0))  # the path that answers gets the next command
        raise failed

    def use(self, scan: SharedProcessScan | None = None) -> str:
        """Name what may write to the LUN on this machine; "" if nothing does.

        What is uncertain counts as a use. ``scan`` is a scan of all processes, if it serves other LUNs too. The claims
        are always checked now.
        """
        try:
            uses = (scan or SharedProcessScan(self._disks.scan_uses)).recent()
            return TimedCalls(_CLAIMS_TIMEOUT_S).call(self.lun, partial(self._use, uses))
        except TimeoutError:
            return "the scan for its uses has not finished"

    def remove(self, keys: Collection[int], node: str, judged: ReservationReport) -> ReservationReport:
        """Remove these keys if the storage still has what was ``judged``. Return what it has then. Raises OSError."""
        if is_foreign(judged):
            raise OSError(errno.EEXIST, "a key of another program is there")
        if self.report() != judged:
            raise OSError(errno.EAGAIN, "its keys have changed, so none was removed")
        kind = ReservationType(judged.type or ReservationType.WE)
        self._send(self._paths[0], partial(_unregister, keys, kind, new_key(node)), _CHANGE_TIMEOUT_S)
        return self.report()

    def _use(self, uses: Mapping[DevNum, Usage]) -> str:
        # A multipath map and its partitions never write by themselves, as md or a thin pool do.
        passive = {each.name for each in self._devices if each.carrier or each.start is not None}
        for device in self._devices:
            usage = uses.get(device.dev)
            holders = usage.holders if usage is not None else ()
            if usage is not None:
                active = tuple(name for name in holders if name not in passive)
                if description := replace(usage, holders=active).describe():
                    return f"{device.name} is {description}"
            if not holders and is_claimed(self._disks, self._pins, device.dev):
                return f"{device.name} is claimed"
        return ""

    def _send(self, path: DevNum, command: Callable[[ReservationPort], T], within_s: float) -> T:
        def send() -> T:
            with commands.open_port(self._disks, path) as port:
                return command(port)

        return TimedCalls(within_s).call(path, send)


def _unregister(keys: Collection[int], kind: ReservationType, spare: int, port: ReservationPort) -> None:
    try:
        commands.unregister(port, keys, kind, spare, persist=port.abilities().can_persist)
    except OSError as error:
        if error.errno != errno.ENOTEMPTY:  # the caller's next report shows what has stayed
            raise


def is_claimed(disks: DiskAccess, pins: Path, dev: DevNum) -> bool:
    """Return True if a device is claimed, or if that is uncertain.

    It finds the uses that no list shows, such as ZFS or a filesystem after a lazy umount. A gate that is in force would
    take an exclusive open for a use, so its counts are read instead.
    """
    if not (pins / "maps").exists():
        return probe_exclusive(disks, dev) is not False
    try:
        tables = open_pinned(pins)
        counts = tables.ledger.get(dev.to_kernel())
    except (EnforcerError, OSError):
        return True
    return counts is not None and (counts.uses > counts.unpermitted or counts.inflight > 0)
