# SPDX-License-Identifier: GPL-2.0-or-later
"""Uses that no mount table and no process shows: claims, and exports of the kernel's targets."""

from __future__ import annotations

import pytest

from enforcer.model.disks.resource import DevNum
from enforcer.storage import gate_questions, mounts
from enforcer.storage.gate_questions import ExclusiveOwner
from enforcer.storage.usage import scan
from enforcer.storage.usage.exports import ExportedDevices
from tools.rig.machine import Machine, lv_uuid

SDC = DevNum(8, 32)
SDC1 = DevNum(8, 33)
SDD = DevNum(8, 48)
CLAIMED = "claimed by an unknown holder"
STATUS = "Status: ACTIVATED  Max Queue Depth: 0  SectorSize: 512  HwMaxSectors: 64\n        "


def _found(san: Machine, claims: dict[DevNum, ExclusiveOwner] | None = None) -> dict[DevNum, str]:
    exported = ExportedDevices(san.root, lambda _: True)
    found = scan.scan(san.root, lambda dev: (claims or {}).get(dev, ExclusiveOwner.NOBODY), exported)
    return {dev: used.describe() for dev, used in found.items()}


def test_a_claim_without_a_name_is_a_use(san: Machine) -> None:
    assert _found(san, {SDC: ExclusiveOwner.OTHER}) == {SDC: CLAIMED}


def test_the_claim_on_a_partition_is_no_use_of_its_disk(san: Machine) -> None:
    assert _found(san, {SDC: ExclusiveOwner.OTHER, SDC1: ExclusiveOwner.OTHER}) == {SDC1: CLAIMED}


def test_a_map_is_no_unknown_holder_even_before_sysfs_shows_it(san: Machine) -> None:
    claims = {SDC: ExclusiveOwner.OTHER, SDC1: ExclusiveOwner.MAPPER, SDD: ExclusiveOwner.MAPPER}
    assert _found(san, claims) == {}
    san.dm(0, "vg-x", lv_uuid("x"), "sdc1")
    assert _found(san, claims) == {SDC1: "held by dm-0"}


def test_a_claim_that_ends_during_the_scan_is_no_use(san: Machine) -> None:
    once = {SDC: ExclusiveOwner.OTHER}
    assert scan.scan(san.root, lambda dev: once.pop(dev, ExclusiveOwner.NOBODY)) == {}


def test_a_partition_that_is_mounted_during_the_scan_makes_no_use_of_its_disk(san: Machine) -> None:
    answers = iter([ExclusiveOwner.NOBODY, ExclusiveOwner.NOBODY, ExclusiveOwner.OTHER])
    claims = {SDC: lambda: ExclusiveOwner.OTHER, SDC1: lambda: next(answers)}
    assert scan.scan(san.root, lambda dev: claims.get(dev, lambda: ExclusiveOwner.NOBODY)()) == {}


def test_without_the_gate_nothing_is_claimed_or_live(san: Machine) -> None:
    for dev in (SDC, DevNum(8, 250), DevNum(4095, 1)):
        assert gate_questions.exclusive_owner(san.root, dev) is ExclusiveOwner.NOBODY
        assert not gate_questions.is_live(san.root, dev)


@pytest.mark.parametrize("enabled", [0, 1])
def test_an_export_is_a_use_while_it_is_enabled(san: Machine, monkeypatch: pytest.MonkeyPatch, enabled: int) -> None:
    nodes = {b"/dev/sdd": [SDD], b"/dev/disk/by-id/a b": [DevNum(8, 0)]}
    monkeypatch.setattr(mounts, "device_at", lambda _root, path: nodes.get(path, []))
    files = {
        "target/core/iblock_0/one/info": f"{STATUS}iBlock device: sdc\n        Major: 8 Minor: 32  CLAIMED: IBLOCK",
        "target/core/fileio_1/two/info": f"{STATUS}TCM FILEIO ID: 0        File: /dev/sdd  Size: 0  Mode: O_DSYNC",
        "nvmet/subsystems/three/namespaces/1/device_path": "/dev/disk/by-id/a b",
    }
    for name, text in files.items():
        san.write(f"sys/kernel/config/{name}", f"{text}\n")
        san.write(f"sys/kernel/config/{name.rpartition('/')[0]}/enable", f"{enabled}\n")
    exports = {
        SDC: "exported by LIO as iblock_0/one",
        SDD: "exported by LIO as fileio_1/two",
        DevNum(8, 0): "exported by nvmet as three namespace 1",
    }
    assert _found(san) == (exports if enabled else {})


@pytest.mark.parametrize("path_leads_to", [[], [SDD]])
def test_an_export_keeps_its_device_wherever_its_path_leads_later(
    san: Machine, monkeypatch: pytest.MonkeyPatch, path_leads_to: list[DevNum]
) -> None:
    place = "sys/kernel/config/nvmet/subsystems/a/namespaces/1"
    san.write(f"{place}/device_path", "/dev/vg/lv\n")
    san.write(f"{place}/enable", "1\n")
    opened = {SDC}
    exported = ExportedDevices(san.root, opened.__contains__)
    monkeypatch.setattr(mounts, "device_at", lambda *_: [SDC])
    assert list(exported.find()) == [SDC]
    monkeypatch.setattr(mounts, "device_at", lambda *_: path_leads_to)
    assert list(exported.find()) == [SDC]
    san.write(f"{place}/enable", "1" * (1 << 17))
    assert list(exported.find()) == [SDC], "a list that cannot be read ends no use"
    san.write(f"{place}/enable", "1\n")
    opened.clear()
    assert exported.find() == {}, "no export has a device that is not open"
    opened.add(SDD)
    assert list(exported.find()) == path_leads_to, "it was disabled and enabled again"


@pytest.mark.parametrize("target", ["LIO", "nvmet"])
def test_an_export_is_read_again_without_the_others(san: Machine, monkeypatch: pytest.MonkeyPatch, target: str) -> None:
    def export(name: str, dev: DevNum, enabled: int = 1) -> None:
        place = f"target/core/iblock_0/{name}" if target == "LIO" else f"nvmet/subsystems/{name}/namespaces/1"
        info = f"{STATUS}iBlock device: sd\n        Major: {dev.major} Minor: {dev.minor}"
        for file, text in {"info": info, "device_path": dev, "enable": enabled}.items():
            san.write(f"sys/kernel/config/{place}/{file}", f"{text}\n")

    monkeypatch.setattr(mounts, "device_at", lambda _root, path: [DevNum.parse(path.decode())])
    export("one", SDC)
    exported = ExportedDevices(san.root, lambda _: True)
    used = scan.scan(san.root, exported=exported)[SDC]
    with monkeypatch.context() as patch:
        patch.setattr(exported, "find", pytest.fail)
        assert list(scan.recheck(used)) == [used]
    export("one", SDC, enabled=0)
    export("two", SDC)
    assert ["two" in each.export for each in scan.recheck(used)] == [True], "another export has the device now"
    export("two", SDD)
    assert list(scan.recheck(used)) == [scan.Usage()]
