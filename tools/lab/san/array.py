# SPDX-License-Identifier: GPL-2.0-or-later
"""The array as a test controls it: volumes, LUN numbers, portals, controllers, power, and its record of writes."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from tools.lab.machines.disk import SharedDisk
from tools.lab.machines.images import CHECKOUT
from tools.lab.machines.vm import Node
from tools.lab.san import fabric, record
from tools.lab.san.fabric import Access
from tools.lab.san.record import SECTOR, Record, RecordError, Write

KERNEL = "6.18"  # the nvmet of 6.12 has no reservations
MOST_MIB, MOST_VOLUMES = 512, 128  # each volume has room for the first on the array's disk, which is sparse
_CALL = """
from tools.lab.san import target
for name, *arguments in calls:
    result = getattr(target, name)(*arguments)
"""
Call = tuple[object, ...]  # a function of target.py by name, and its arguments


@dataclass(frozen=True, slots=True)
class Volume:
    """A volume of the array. Its identity stays the same under any LUN number."""

    name: str
    transport: str
    number: int

    @property
    def wwid(self) -> str:
        """The identity, as a node's sysfs has it."""
        if self.transport == fabric.ISCSI:
            return f"naa.6001405{fabric.serial(self.number)}"
        return f"uuid.{fabric.uuid(self.number)}"

    @property
    def lun(self) -> str:
        """Its name in leases and rules."""
        return self.wwid.replace("naa.", "wwn-0x") if self.transport == fabric.ISCSI else f"nvme-{self.wwid}"

    @property
    def start(self) -> int:
        """Its first byte on the array's disk."""
        return self.number * MOST_MIB << 20


def pool() -> SharedDisk:
    """The disk that holds all volumes. It lies on the host, so it outlasts a restart of the array."""
    return SharedDisk("pool", MOST_VOLUMES * MOST_MIB << 20, serial="POOL")


class Array:
    """The settings are kept here, and each boot of the guest gets them anew."""

    def __init__(self, machine: Node) -> None:
        self.machine = machine
        (self.pool,) = machine.disks
        self._reading = threading.Lock()
        self.forget()

    def forget(self) -> None:
        """Drop all settings and the record, while the guest is off."""
        self._mib: dict[Volume, int] = {}
        self._luns: dict[tuple[str, int, int], Volume] = {}  # by transport, number and portal
        self._cuts: set[tuple[str, str]] = set()
        self._states = [Access.OPTIMIZED.value for _ in fabric.CONTROLLERS]
        self._record = Record()
        self._off = False  # by ``power_off``, which has read the record to its end

    def begin(self) -> None:
        """Give a guest that has just booted its settings, and open the portals."""
        self.machine.ask({"import": "tools.lab.san.target", "from": str(CHECKOUT)}, 120)
        self._call(
            ("begin", record.PROBES),
            *(self._creating(volume) for volume in self._mib),
            *(_attaching(volume, lun, portal) for (_, lun, portal), volume in self._luns.items()),
            *(("cut", *ends, True) for ends in self._cuts),
            ("serve", True),
        )

    def create(self, name: str, transport: str, mib: int = 64, *, lun: int | None = None) -> Volume:
        """Make an empty volume; with ``lun``, show it under that number. Raises ValueError."""
        if len(self._mib) == MOST_VOLUMES or not 0 < mib <= MOST_MIB or name in (each.name for each in self._mib):
            raise ValueError(f"{name}: the array takes {MOST_VOLUMES} volumes of {MOST_MIB} MiB, each name once")
        volume = Volume(name, transport, len(self._mib))
        self._mib[volume] = mib
        self._set(self._creating(volume))
        if lun is not None:
            self.map(volume, lun)
        return volume

    def map(self, volume: Volume, lun: int, portals: tuple[int, ...] = fabric.PORTALS[fabric.ISCSI]) -> None:
        """Put a volume behind a LUN number or namespace ID, in the place of what is there. No node rescans for it.

        With iSCSI, it may be done for some portals only.
        """
        calls = list[Call]()
        for portal in portals if volume.transport == fabric.ISCSI else (0,):
            place = volume.transport, lun, portal
            calls += [("detach", *place)] if place in self._luns else []
            calls.append(_attaching(volume, lun, portal))
            self._luns[place] = volume
        self._set(*calls)

    def spare_portal(self, volume: Volume) -> int:
        """Name a portal of iSCSI whose path does not hold the volume's reservation. Raises CommandFailed."""
        file = f"/sys/kernel/config/target/core/iblock_0/{volume.name}/pr/res_pr_holder_tg_port"
        return 2 if "Group Tag: 1" in self.machine.run(f"cat {file}", check=True).out else 1

    def mib(self, volume: Volume) -> int:
        return self._mib[volume]

    def grow(self, volume: Volume, mib: int) -> None:
        """Give a volume a new size. Raises ValueError."""
        if not self._mib[volume] < mib <= MOST_MIB:
            raise ValueError(f"{volume.name} has {self._mib[volume]} MiB, and can grow to {MOST_MIB}")
        self._mib[volume] = mib
        self._set(("grow", volume.name, volume.transport, volume.start // SECTOR, (mib << 20) // SECTOR))

    def portal(self, transport: str, portal: int, *, on: bool, nodes: tuple[int, ...] = fabric.NODES) -> None:
        """Switch a portal off or on for these nodes. One that is off is silent, as behind a dead switch."""
        links = {(fabric.portal_address(transport, portal), fabric.node_address(number)) for number in nodes}
        changed = links & self._cuts if on else links - self._cuts
        self._cuts ^= changed
        self._set(*(("cut", *ends, not on) for ends in changed))

    def controllers(self, first: Access, second: Access) -> None:
        """Set the ALUA state of each controller, for all volumes on iSCSI. Both begin as optimized."""
        self._states = [first.value, second.value]
        self._set(("set_access", [each.name for each in self._mib if each.transport == fabric.ISCSI], self._states))

    @contextmanager
    def switching(self, to: int, other: Access) -> Iterator[None]:
        """Keep all ports in transition during the block. Then one controller is optimized, and the other as given."""
        self.controllers(Access.TRANSITIONING, Access.TRANSITIONING)
        try:
            yield
        finally:
            self.controllers(*(Access.OPTIMIZED if each == to else other for each in fabric.CONTROLLERS))

    def switch(self, to: int, other: Access, transition_s: float = 1.0) -> None:
        """Make a whole switch to a controller: see :meth:`switching`."""
        with self.switching(to, other):
            time.sleep(transition_s)

    def set_apart(self, volume: Volume, portal: int, state: Access) -> None:
        """Give one port of a volume a state of its own, whatever its controller does, until LIO makes the volume anew.

        After the first call, the nodes must rescan that path while it is active, to learn its new port group.
        """
        self._call(("set_apart", volume.name, volume.number, portal, state.value))

    def hold(self, volume: Volume) -> None:
        """Keep each further command for a volume's data inside the array. The record has a write when it arrives."""
        self.machine.run(f"dmsetup suspend --noflush --nolockfs --noudevsync {volume.name}", 120, check=True)

    def let_go(self, volume: Volume) -> None:
        """End a hold. It imports nothing in the array, because a session may not survive seconds more."""
        self.machine.run(f"dmsetup resume --noudevsync {volume.name}", 120, check=True)

    def namespaces(self) -> list[Volume]:
        """List the volumes that are shown by NVMe."""
        return [volume for volume in self._luns.values() if volume.transport == fabric.NVME]

    def enable_anew(self, *volumes: Volume) -> None:
        """Disable and enable namespaces. They lose their reservations, and the nodes keep their devices.

        In Linux 6.18, an abort waits only for the writes of hosts that had connected before a namespace was enabled.
        """
        numbers = [lun for (by, lun, _), volume in self._luns.items() if by == fabric.NVME and volume in volumes]
        self._call(("enable_anew", numbers))

    def forget_reservations(self, volume: Volume, *, restore: bool = False) -> None:
        """Drop a volume's reservation and keys, as a restart does. With iSCSI, all sessions must log in again.

        ``restore``: LIO reads back those that were made with APTPL. Raises ValueError for NVMe, which keeps none.
        """
        if volume.transport == fabric.NVME:
            if restore:
                raise ValueError(f"{volume.name}: nvmet cannot restore a reservation")
            self.enable_anew(volume)
            return
        places = [(lun, portal) for (_, lun, portal), shown in self._luns.items() if shown == volume]
        self._call(("export_anew", volume.name, volume.number, self._states, places, restore))

    def power_off(self) -> None:
        """Fall silent at once. The volumes keep their data, and all reservations are lost."""
        for network in self.machine.networks:
            self.machine.link(False, network.name)
        self._call(("serve", False))  # commands that have arrived end first, so the record is whole
        self.writes()
        self._off = True
        self.machine.power_off()

    def power_on(self) -> None:
        """Boot, and serve again. Raises RecordError if the guest had ended without ``power_off``."""
        if not self._off:
            raise RecordError("the array was not switched off by power_off, so its record of writes may have a gap")
        self.machine.start()
        self._off = False
        self.begin()

    def restart(self) -> None:
        self.power_off()
        self.power_on()

    def mark(self) -> int:
        """A point in the record, for ``since``."""
        return len(self.writes())

    def writes(self, volume: Volume | None = None, node: Node | None = None, *, since: int = 0) -> list[Write]:
        """The writes from a mark on: all, or those to one volume, or of one node.

        Raises RecordError, and LostVM if the guest has ended without ``power_off``.
        """
        with self._reading:
            booted_s = 0.0 if self._off else self._booted_s()
            self._record.feed("" if self._off else self._call(("drain",)), booted_s)
            found = self._record.writes[since:]
        return [w for w in found if (not volume or w.volume == volume.name) and (not node or w.node == node.name)]

    def read(self, volume: Volume, offset: int, count: int) -> bytes:
        """Bytes of a volume, read on the host."""
        return self.pool.read(volume.start + offset, count)

    def _booted_s(self) -> float:
        """The host's time at the guest's boot, by the quickest of some round trips."""
        trips = list[tuple[float, float]]()
        while len(trips) < 3 or (min(trips)[0] > 0.1 and len(trips) < 30):  # on a busy host few are quick
            asked_s = time.time()
            up_s = int(self.machine.ask({"ping": 1}, 60)["boot_ns"]) / 1e9
            took_s = time.time() - asked_s
            trips.append((took_s, asked_s + took_s / 2 - up_s))
        return min(trips)[1]

    def _creating(self, volume: Volume) -> Call:
        place = volume.start // SECTOR, (self._mib[volume] << 20) // SECTOR
        return ("create", volume.name, volume.number, volume.transport, *place, self._states)

    def _set(self, *calls: Call) -> None:
        """An array that is off gets its settings when it boots."""
        if self.machine.alive:
            self._call(*calls)

    def _call(self, *calls: Call) -> Any:
        return self.machine.py(_CALL, 120, calls=calls)


def _attaching(volume: Volume, lun: int, portal: int) -> Call:
    return ("attach", volume.name, volume.number, volume.transport, lun, portal)
