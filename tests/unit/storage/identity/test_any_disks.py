# SPDX-License-Identifier: GPL-2.0-or-later
"""Any disks on two nodes: no LUN has two names that nodes share, and no two LUNs of a node have one.

Each disk has real serial numbers or constants of its maker, and what a hypervisor gives can have another driver on each
node. A disk may always say that it cannot be identified.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from hypothesis import given, settings
from hypothesis import strategies as st

from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage.identity.resolve import Identities
from tools.rig.machine import Machine, designator, naa, page83

MAKES = ("hypervisor", "san", "enclosure", "one WWN for a batch", "nvme", "drbd")
DRIVERS = ("virtio-blk", "virtio-scsi", "sata")
ONE_NODE, BOTH = (True, False), (True, True)


@dataclass(frozen=True)
class Lun:
    """One disk of the world, and how each of two nodes sees it."""

    make: str
    real: bool  # its serial numbers are its own
    drivers: tuple[str, str]
    seen: tuple[bool, bool]


LUNS = st.builds(
    Lun,
    st.sampled_from(MAKES),
    st.booleans(),
    st.tuples(st.sampled_from(DRIVERS), st.sampled_from(DRIVERS)),
    st.sampled_from((ONE_NODE, ONE_NODE[::-1], BOTH)),
)


class Node:
    """A machine that gets disks one after the other."""

    def __init__(self, root: Path, number: int) -> None:
        self.number = number
        self.machine = Machine(root / f"n{number}")
        self._count = 0

    def attach(self, lun: Lun, which: int) -> list[DevNum]:
        """Its devices; ``which`` is the number of the LUN in the world."""
        number, attached = f"{which:08x}", []
        for path in range(2 if lun.make == "san" else 1):
            self._count += 1
            dev = DevNum(8, self._count)
            wire = f"rport-{path}:0-{which}" if lun.make == "san" else f"ata{self._count}/host0"
            self._plug(lun, dev, wire, number)
            attached.append(dev)
        return attached

    def _plug(self, lun: Lun, dev: DevNum, wire: str, number: str) -> None:
        machine, at, name = self.machine, str(dev), f"sd{dev.minor}"
        match lun.make:
            case "hypervisor":
                self._virtual(lun, dev, f"{number}-ed8e-495a-8ee6-3351d59d0d82")
            case "san":
                wwn = f"6001405{number}" + "a" * 17 if lun.real else "60000000000000000e00000000010001"
                machine.scsi(name, at, wire=wire, vpd83=page83(naa(wwn)))
            case "enclosure":
                serial = f"WD-{number}" if lun.real else "0123456789ABCDEF"
                machine.scsi(name, at, wire=wire, vpd83=page83(naa("5000000000000001")), serial=serial)
            case "one WWN for a batch":
                machine.scsi(name, at, wire=wire, vpd83=page83(naa("5000c50015ea71ac")), serial=f"WD-{number}")
            case "nvme":
                serial, namespace = (f"S3Y{number}", 1) if lun.real else ("nvme_card-pd", dev.minor)
                attributes = {"device__serial": serial, "device__model": "Fast", "nsid": f"{namespace}\n"}
                machine.plain(f"nvme{dev.minor}n1", at, f"pci0/nvme/nvme{dev.minor}", **attributes)
            case _:
                machine.virtual(f"drbd{dev.minor}", at)
                link = machine.root / f"sys/kernel/debug/drbd/minors/{dev.minor}"
                link.parent.mkdir(parents=True, exist_ok=True)
                if lun.real:
                    link.symlink_to(f"../resources/r{number}/volumes/0")

    def _virtual(self, lun: Lun, dev: DevNum, serial: str) -> None:
        driver, at, name = lun.drivers[self.number], str(dev), f"sd{dev.minor}"
        if driver == "virtio-blk":
            attributes = {"serial": serial[:20]} if lun.real else {}
            self.machine.plain(f"vd{dev.minor}", at, f"pci0/virtio{dev.minor}", **attributes)
        elif driver == "virtio-scsi":
            said = page83(designator(0, b"drive-scsi0"))
            self.machine.scsi(name, at, vpd83=said, serial=serial if lun.real else "", model="QEMU HARDDISK")
        else:
            shown = serial[:20] if lun.real else f"QM{dev.minor:05}"
            said = page83(designator(1, f"ATA     {'QEMU HARDDISK':40}{shown:20}".encode(), code_set=2))
            self.machine.scsi(name, at, wire=f"ata{dev.minor}/host0", vpd83=said, serial=shown, model="QEMU HARDDISK")


def shared_names(devices: Iterator[Device]) -> set[str]:
    """Those that the devices do not call their node's own."""
    return {str(r) for each in devices if not each.problem and not each.unidentified for r in each.resources}


@given(st.lists(LUNS, min_size=1, max_size=6))
@settings(max_examples=max(25, settings.default.max_examples // 2))
def test_one_lun_never_has_two_shared_names_and_two_luns_of_a_node_never_have_one(world: list[Lun]) -> None:
    with tempfile.TemporaryDirectory() as directory:
        names: list[dict[int, set[str]]] = []
        for number in range(2):
            node = Node(Path(directory), number)
            devices = {which: node.attach(lun, which) for which, lun in enumerate(world) if lun.seen[number]}
            ids = Identities.of_hardware(node.machine.root, node=f"n{number}")
            names.append({which: shared_names(map(ids.resolve, devs)) for which, devs in devices.items()})
    for seen in names:
        assert all(len(each) <= 1 for each in seen.values()), "all paths of a LUN have its name"
        shared = [name for each in seen.values() for name in each]
        assert len(shared) == len(set(shared)), "two LUNs have one name"
    for which in names[0].keys() & names[1].keys():
        both = names[0][which] | names[1][which]
        assert len(both) <= 1, f"{world[which]} has two names"
        assert both or not world[which].real or "WWN" in world[which].make, f"{world[which]} has no name"
