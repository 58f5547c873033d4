# SPDX-License-Identifier: GPL-2.0-or-later
"""Made-up machines that many tests share."""

from __future__ import annotations

from tools.rig.machine import Machine, naa, page83


def three_luns(machine: Machine) -> Machine:
    """Three LUNs by FC: sda (two partitions, also seen as sdb by the other port), sdc, sdd with one each."""
    for name, number, port, wwn in (
        ("sda", "8:0", "rport-3:0-1", "a"),
        ("sdb", "8:16", "rport-4:0-1", "a"),
        ("sdc", "8:32", "rport-3:0-1", "c"),
        ("sdd", "8:48", "rport-3:0-1", "d"),
    ):
        machine.scsi(name, number, wire=port, vpd83=page83(naa("6" + wwn * 31)), serial=f"SER-{wwn}")
    machine.part("sda", 1, "8:1", uevent="PARTUUID=1234-01\nPARTNAME=data one\n")
    machine.part("sda", 2, "8:2")
    machine.part("sdc", 1, "8:33")
    machine.part("sdd", 1, "8:49")
    return machine


A, C, D = (f"wwn-0x6{char * 31}" for char in "acd")


def node_of_two(machine: Machine, backing: str) -> Machine:
    """One node of two: sda is a disk of QEMU that both see, sdb one that QEMU numbers itself, and drbd0 their volume,
    which lies on a local disk with the serial number ``backing``."""
    machine.scsi("sda", "8:0", serial="shared-1", model="QEMU HARDDISK")
    machine.scsi("sdb", "8:16", wire="ata1/host1", serial="QM00003", model="QEMU HARDDISK")
    machine.scsi("sdc", "8:32", wire="host2", serial=backing)
    machine.virtual("drbd0", "147:0")
    machine.stack("drbd0", "sdc")
    minors = machine.root / "sys/kernel/debug/drbd/minors"
    minors.mkdir(parents=True)
    (minors / "0").symlink_to("../resources/r0/volumes/0")
    return machine
