# SPDX-License-Identifier: GPL-2.0-or-later
"""One LUN has one name on every node, two LUNs have two, and a disk that nobody can tell from others says so."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.storage.identity.factory_ids import shipped_with
from tools.rig.machine import Machine, designator, naa, page83

GCE = "nvme.1ae0-6e766d655f636172642d7064-6e766d655f636172642d7064-0000000{}\n"
VOLUME = "0c1bd682-ed8e-495a-8ee6-3351d59d0d82"
IET = "60000000000000000e00000000010001"

Nodes = Callable[[], Machine]


@pytest.fixture
def node(tmp_path: Path) -> Nodes:
    """A new machine at each call."""
    made: list[Machine] = []

    def make() -> Machine:
        made.append(Machine(tmp_path / f"n{len(made) + 1}"))
        (made[-1].root / "proc/sys/kernel/hostname").write_text(f"n{len(made)}\n")
        return made[-1]

    return make


def at(machine: Machine, number: str) -> Device:
    return machine.ids().resolve(DevNum.parse(number))


def taken(machine: Machine, number: str) -> list[str]:
    return list(map(str, at(machine, number).resources))


def nameless(device: Device) -> bool:
    return bool(device.unidentified) and all(each.lun.startswith("node-") for each in device.resources)


def ata(machine: Machine, name: str, number: str, serial: str, wwn: str = "") -> None:
    """A SATA disk as libata shows it."""
    said = [designator(1, f"ATA     {'QEMU HARDDISK':40}{serial:20}".encode(), code_set=2)]
    said += [naa(wwn)] if wwn else []
    where = f"ata{number.split(':')[1]}/host0"
    machine.scsi(name, number, wire=where, vpd83=page83(*said), serial=serial, model="QEMU HARDDISK")


def test_a_clouds_nvme_disk_whose_machine_counts_it_itself_is_unidentified(node: Nodes) -> None:
    for number in (2, 3):
        machine = node()
        attributes = {"device__serial": "nvme_card-pd\n", "device__model": "nvme_card-pd\n", "nsid": f"{number}\n"}
        machine.plain(f"nvme0n{number}", "259:0", "pci0/nvme/nvme0", wwid=GCE.format(number), **attributes)
        device = at(machine, "259:0")
        assert nameless(device) and '"nvme_card-pd", which all NVMe disks of Google' in device.unidentified
        assert GCE.format(number).strip().replace(".", "-", 1) in device.aliases, "rules that name it go on to match"


@pytest.mark.parametrize(("serial", "model"), [("SN: 000001", "MSFT NVMe Accelerator v1.0"), ("VMware NVME_0000", "V")])
def test_a_namespace_number_says_nothing_beside_a_constant_serial(machine: Machine, serial: str, model: str) -> None:
    attributes = {"device__serial": serial, "device__model": model, "nsid": "2\n"}
    machine.plain("nvme0n2", "259:0", "pci0/nvme/nvme0", **attributes)
    assert nameless(at(machine, "259:0"))


def test_a_drbd_volume_has_its_own_name_on_both_nodes_and_also_keeps_others_off_the_disk_below(node: Nodes) -> None:
    seen = []
    for serial in ("DISK-A", "DISK-B", None):
        machine = node()
        machine.virtual("drbd1001", "147:1001")
        minors = machine.root / "sys/kernel/debug/drbd/minors"
        minors.mkdir(parents=True)
        (minors / "1001").symlink_to("../resources/r0/volumes/2")
        if serial:
            machine.scsi("sda", "8:0", serial=serial)
            machine.stack("drbd1001", "sda")
        assert not at(machine, "147:1001").problem and not at(machine, "147:1001").unidentified
        seen.append(taken(machine, "147:1001"))
    assert seen == [["drbd-r0_2", "scsi-ACME_DISK_DISK-A"], ["drbd-r0_2", "scsi-ACME_DISK_DISK-B"], ["drbd-r0_2"]]


def test_a_drbd_device_whose_volume_cannot_be_determined_is_refused_with_the_remedy(machine: Machine) -> None:
    machine.virtual("drbd1001", "147:1001")
    assert "mount -t debugfs" in at(machine, "147:1001").problem


def test_a_hypervisors_disk_has_one_name_whatever_its_driver(node: Nodes) -> None:
    blk, scsi, sata = node(), node(), node()
    blk.plain("vdb", "254:16", serial=VOLUME[:20])
    scsi.scsi("sda", "8:0", serial=VOLUME, model="QEMU HARDDISK", vpd83=page83(designator(0, b"drive-1")))
    ata(sata, "sda", "8:0", VOLUME[:20])
    assert taken(blk, "254:16") == taken(scsi, "8:0") == taken(sata, "8:0") == [f"virtio-{VOLUME[:20]}"]
    assert at(scsi, "8:0").former == (ResourceId(f"scsi-ACME_QEMU_HARDDISK_{VOLUME}"),)


def test_a_hypervisors_disk_with_a_wwn_knows_the_name_that_virtio_blk_shows(node: Nodes) -> None:
    blk, scsi, plain = node(), node(), node()
    wwn = page83(naa("5000c50015ea71ac"))
    blk.plain("vdb", "254:16", serial=VOLUME[:20])
    scsi.scsi("sda", "8:0", serial=VOLUME, model="QEMU HARDDISK", vpd83=wwn)
    plain.scsi("sda", "8:0", serial="QM00003", model="QEMU HARDDISK", vpd83=wwn)
    assert taken(scsi, "8:0") == taken(plain, "8:0") == ["wwn-0x5000c50015ea71ac"]
    assert list(map(str, at(scsi, "8:0").former)) == taken(blk, "254:16")
    assert not at(plain, "8:0").former, "a constant means no disk"


def test_a_rule_for_an_older_name_goes_on_to_match_the_disk_and_its_partitions(machine: Machine) -> None:
    machine.scsi("sda", "8:0", serial="LUN1", model="QEMU HARDDISK")
    machine.part("sda", 1, "8:1")
    old = "scsi-ACME_QEMU_HARDDISK_LUN1"
    assert old in at(machine, "8:0").aliases and {f"{old}/p1", f"{old}-part1"} <= set(at(machine, "8:1").aliases)


def test_virtio_disks_whose_serials_agree_in_their_first_20_bytes_share_a_lease_and_say_so(machine: Machine) -> None:
    """Another node may have one of them, and only this name could tell."""
    machine.plain("vdb", "254:16", "pci0/virtio1", serial="data-of-the-cluster-")
    assert not at(machine, "254:16").unidentified
    machine.plain("vdc", "254:32", "pci0/virtio2", serial="data-of-the-cluster-")
    for each in ("254:16", "254:32"):
        assert taken(machine, each) == ["virtio-data-of-the-cluster-"]
        assert "vdb and vdc both call themselves" in at(machine, each).unidentified


def test_disks_that_qemu_numbers_itself_are_unidentified(machine: Machine) -> None:
    ata(machine, "sda", "8:0", "QM00003")
    assert nameless(at(machine, "8:0")) and "QM00003" in at(machine, "8:0").unidentified


def test_the_disks_of_an_enclosure_with_one_constant_wwn_are_named_by_their_serial_numbers(machine: Machine) -> None:
    for number, serial in enumerate(("WD-1", "WD-2", "WD-3")):
        wwn = page83(naa("5000000000000001"))
        machine.scsi(f"sd{number}", f"8:{number}", wire=f"usb1/host{number}", vpd83=wwn, serial=serial)
        assert taken(machine, f"8:{number}") == [f"scsi-ACME_DISK_{serial}"]
        assert "wwn-0x5000000000000001" in at(machine, f"8:{number}").aliases


def test_a_wwn_that_two_disks_carry_names_neither_and_each_says_why(machine: Machine) -> None:
    wwn = page83(naa("5000c50015ea71ac"))
    machine.scsi("sda", "8:0", wire="ata1/host0", vpd83=wwn, serial="A")
    ids = machine.ids()
    assert str(ids.resolve(DevNum(8, 0)).resources[0]) == "wwn-0x5000c50015ea71ac"
    machine.scsi("sdb", "8:16", wire="ata2/host1", vpd83=wwn, serial="B")
    second, first = (ids.resolve(DevNum(8, minor)) for minor in (16, 0))
    assert nameless(first) and nameless(second) and first.former == (ResourceId("wwn-0x5000c50015ea71ac"),)
    assert "sda and sdb both call themselves" in first.unidentified and "serial numbers differ" in first.unidentified


def test_a_name_is_a_disks_own_again_after_its_twin_is_gone(machine: Machine) -> None:
    wwn = page83(naa("5000c50015ea71ac"))
    for number, name in enumerate(("sda", "sdb")):
        machine.scsi(name, f"8:{number}", wire=f"ata{number}/host0", vpd83=wwn, serial=name)
    ids = machine.ids()
    assert nameless(ids.resolve(DevNum(8, 0)))
    (machine.root / "sys/block/sdb").unlink()
    assert str(ids.resolve(DevNum(8, 0)).resources[0]) == "wwn-0x5000c50015ea71ac"


@pytest.mark.parametrize("serials", [("S", "S"), ("", "")], ids=["with a serial number", "without one"])
def test_two_paths_to_one_lun_keep_its_name_without_multipath(machine: Machine, serials: tuple[str, str]) -> None:
    for number, serial in enumerate(serials):
        lun = page83(naa("6" + "a" * 31))
        machine.scsi(f"sd{number}", f"8:{number}", wire=f"rport-{number}:0-1", vpd83=lun, serial=serial)
    assert taken(machine, "8:0") == taken(machine, "8:1") == ["wwn-0x6" + "a" * 31]


@pytest.mark.parametrize("wire", ["rport-{}:0-1", "port-0:{0}/end_device-0:{0}"])
def test_two_disks_of_one_name_on_a_fabric_share_a_lease_and_say_so(machine: Machine, wire: str) -> None:
    """Some makers burn one WWN into a whole batch, and a server has several of these behind its SAS adapter."""
    for number in range(2):
        lun = page83(naa("5000c50015ea71ac"))
        machine.scsi(f"sd{number}", f"8:{number}", wire=wire.format(number), vpd83=lun, serial=f"S{number}")
    for each in ("8:0", "8:1"):
        assert taken(machine, each) == ["wwn-0x5000c50015ea71ac"] and not at(machine, each).problem
        assert "serial numbers differ" in at(machine, each).unidentified


def test_a_lun_of_tgt_is_named_by_its_target_because_all_its_identities_are_constants(node: Nodes) -> None:
    target = "iqn.2019-10.io.longhorn:pvc-{}"
    names = []
    for session, volume in ((1, "a"), (5, "a"), (1, "b")):
        machine = node()
        wire = f"host2/session{session}"
        said = page83(naa(IET), designator(1, b"IET     00010001", code_set=2), naa("3000000100000001"))
        directory = machine.scsi("sda", "8:0", wire=wire, vpd83=said, serial="beaf11")
        machine.write(directory / "device/vendor", "IET     \n")
        session_dir = machine.root / "sys/devices/pci0" / wire
        machine.write(session_dir / f"iscsi_session/session{session}/targetname", target.format(volume))
        names.append(taken(machine, "8:0"))
    assert names == [[f"iscsi-{target.format(each)}_0"] for each in ("a", "a", "b")]


@pytest.mark.parametrize("vendor", ["VBOX", "VMware"])
def test_an_emulated_sas_disk_without_page_83_is_an_ordinary_disk(machine: Machine, vendor: str) -> None:
    directory = machine.scsi("sda", "8:0", wire="port-0:0/end_device-0:0")
    machine.write(directory / "device/vendor", f"{vendor:8}\n")
    assert nameless(at(machine, "8:0")) and not at(machine, "8:0").problem and at(machine, "8:0").attached_by == "local"


@pytest.mark.parametrize("name", ["zd0", "zloop0"])
def test_a_zfs_volume_and_a_zoned_loop_are_this_nodes_own(machine: Machine, name: str) -> None:
    machine.virtual(name, "230:0")
    machine.part(name, 1, "230:1", name=f"{name}p1")
    for number in ("230:0", "230:1"):
        device = at(machine, number)
        assert (device.resources, device.problem, device.unidentified) == ((), "", "")


@pytest.mark.parametrize(("name", "attributes"), [("nbd0", {"pid": "7\n"}), ("ublkb0", {})])
def test_a_network_block_device_is_usable_and_says_that_others_may_see_its_storage(
    machine: Machine, name: str, attributes: dict[str, str]
) -> None:
    machine.virtual(name, "43:0", **attributes)
    assert nameless(at(machine, "43:0")) and not at(machine, "43:0").problem


def test_any_other_virtual_device_is_refused_with_the_remedy(machine: Machine) -> None:
    machine.virtual("rnbd0", "252:0")
    assert "does not say what is below: give it a name in [disks]" in at(machine, "252:0").problem


@pytest.mark.parametrize(
    "value", ["", "0000", "ATA     QEMU HARDDISK    QM00007", "0123456789abcdef", IET, "0x00000000", "8ce38e0000000000"]
)
def test_constants_are_known_in_any_spelling(value: str) -> None:
    assert shipped_with(value)


@pytest.mark.parametrize("value", ["WD-WCC4E1", "S3YZNB0K", "6001405" + "a" * 25, "5000c50015ea71ac", VOLUME, "vol01"])
def test_a_real_identity_is_no_constant(value: str) -> None:
    assert not shipped_with(value)
