# SPDX-License-Identifier: GPL-2.0-or-later
"""Each device has the transports of all disks below it, and a rule for a transport guards it."""

from __future__ import annotations

import shutil

import pytest

from enforcer.model.disks.resource import TRANSPORTS, DevNum
from enforcer.policy.engine import decide_guard
from enforcer.policy.parse import parse
from enforcer.storage.identity import stack
from enforcer.storage.identity.map_memory import MapMemory
from enforcer.storage.identity.resolve import Identities
from tools.rig.machine import designator, lv_uuid, naa, page83

DISK, HEAD = DevNum(8, 0), "virtual/nvme-subsystem/nvme-subsys1"


def guarded_as(device):
    """The transports whose rule guards the device. No default does."""
    text = '[defaults]\nunknown = "permit"\n[[rule]]\nid = "r"\non = "mount"\nmatch.transport = "{}"'
    return {word for word in TRANSPORTS if decide_guard(parse(text.format(word)), device).guarded}


def lun(machine, name, number, wire):
    machine.scsi(name, number, wire=wire, vpd83=page83(naa("6" + name[-1] * 31)))


@pytest.mark.parametrize(
    ("wire", "word"),
    [("host2/session1", "iscsi"), ("rport-3:0-1", "fc"), ("end_device-0:0", "sas"), ("ata1/host0", "local")],
)
def test_a_scsi_disk_has_the_transport_of_its_wire(machine, wire, word):
    lun(machine, "sda", "8:0", wire)
    assert guarded_as(machine.ids().resolve(DISK)) == {word}


def test_all_that_stands_on_a_lun_has_its_transport(san, monkeypatch):
    san.dm(0, "mpatha", "mpath-36a", "sda", "sdb")
    san.dm(1, "mpatha1", "part1-mpath-36a", "dm-0")
    san.dm(2, "vg-lv", lv_uuid("l"), "dm-1")
    secret = san.dm(3, "secret", "CRYPT-LUKS2-x", "dm-2")
    san.virtual("loop0", "7:0", loop__backing_file="/dev/dm-3\n")
    monkeypatch.setattr(stack, "loop_backing", lambda *_: secret)
    found = {device.name: guarded_as(device) for device in san.ids().resolve_all()}
    assert found == {name: {"fc"} for name in san.dirs}


def test_a_volume_over_a_local_disk_and_a_lun_has_both_transports(san):
    lun(san, "sde", "8:64", "ata1/host0")
    assert guarded_as(san.ids().resolve(san.dm(0, "vg-lv", lv_uuid("l"), "sde", "sdc"))) == {"fc", "local"}


def test_the_disk_that_a_node_boots_from_stays_unguarded(san):
    assert not guarded_as(
        Identities(san.root, system={DISK: "holds /"}, given=None, volumes=None, memory=None).resolve(DISK)
    )


@pytest.mark.parametrize(("remembers", "words"), [(True, {"fc"}), (False, set(TRANSPORTS))])
def test_a_map_without_a_path_stays_guarded_for_the_next_daemon(san, remembers, words):
    devices = san.dm(0, "mpatha", "mpath-36a", "sda", "sdb"), san.dm(1, "vg-lv", lv_uuid("l"), "dm-0")
    if remembers:
        Identities(san.root, memory=MapMemory(san.root / "maps"), given=None, volumes=None).resolve_all()
    for name in ("sda", "sdb"):
        shutil.rmtree(san.dirs[name])
    after = Identities(san.root, memory=MapMemory(san.root / "maps"), given=None, volumes=None)
    assert [guarded_as(after.resolve(dev)) for dev in devices] == [words, words]


def test_a_map_stays_guarded_if_its_lun_has_gone_and_only_a_local_disk_is_left(san):
    lun(san, "sde", "8:64", "ata1/host0")
    dev = san.dm(0, "both", "", "sde", "sdc")
    shutil.rmtree(san.dirs["sdc"])
    assert "fc" in guarded_as(san.ids().resolve(dev))


@pytest.mark.parametrize(
    ("controller", "words"),
    [("tcp", {"nvme-fabrics"}), ("fc", {"nvme-fabrics"}), ("pcie", {"local"}), ("", set(TRANSPORTS))],
)
def test_an_nvme_head_has_the_transport_of_its_controllers_and_any_without_one(machine, controller, words):
    links = {"device__nvme1__transport": f"{controller}\n"} if controller else {}
    machine.plain("nvme1n1", "259:1", HEAD, wwid="eui.0025385b71b0a1c2\n", **links)
    assert guarded_as(machine.ids().resolve(DevNum(259, 1))) == words


def test_a_ceph_image_is_rbd_and_has_one_name_under_any_number(machine):
    image = {"device__cluster_fsid": "f00d\n", "device__pool_id": "2\n", "device__image_id": "10ab\n"}
    for number in (0, 1):
        machine.plain(f"rbd{number}", f"252:{16 * number}", f"rbd/{number}", device__current_snap="-\n", **image)
    first, second = machine.ids().resolve_all()
    assert guarded_as(first) == {"rbd"} and first.resources == second.resources and not first.problem


def test_a_ceph_image_that_names_no_cluster_is_not_taken_for_a_local_disk(machine):
    machine.plain("rbd0", "252:0", "rbd/0")
    assert guarded_as(machine.ids().resolve(DevNum(252, 0))) == {"rbd"}


def test_volumes_of_longhorn_are_iscsi_and_differ_by_their_targets(machine):
    """Longhorn serves each volume with a tgt of its own, so all have the same page 83h."""
    page = page83(designator(1, b"IET     00010001", code_set=2), naa("60000000000000000e00000000010001"))
    for number, name in enumerate(("sda", "sdb")):
        session = f"host{number}/session{number}"
        disk = machine.scsi(name, f"8:{16 * number}", wire=session, vpd83=page, model="VIRTUAL-DISK")
        machine.write(disk / "device/vendor", "IET     \n")
        target = f"sys/devices/pci0/{session}/iscsi_session/session{number}/targetname"
        machine.write(target, f"iqn.2019-10.io.longhorn:pvc-{number}\n")
    for number, device in enumerate(machine.ids().resolve_all()):
        assert guarded_as(device) == {"iscsi"} and f"pvc-{number}" in device.resources[0].lun and not device.problem


@pytest.mark.parametrize(
    ("name", "attributes"), [("nbd0", {"pid": "7\n"}), ("ublkb0", {}), ("rnbd0", {}), ("ram0", {})]
)
def test_no_transport_keyword_means_a_device_without_hardware(machine, name, attributes):
    machine.virtual(name, "43:0", **attributes)
    device = machine.ids().resolve(DevNum(43, 0))
    assert not guarded_as(device) and device.attached_by == "local"
