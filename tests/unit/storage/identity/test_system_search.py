# SPDX-License-Identifier: GPL-2.0-or-later
"""The daemon keeps its last search for system devices. Here the machine changes, and nobody tells it."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from enforcer.model.disks.resource import DevNum
from enforcer.storage import nodes
from enforcer.storage.identity import system
from enforcer.storage.identity.system import CachedSystemSearch, system_devices
from tools.rig.machine import Machine, lv_uuid

SDA1, SDC1, SDD1 = DevNum(8, 1), DevNum(8, 33), DevNum(8, 49)
SWAPS = "Filename Type Size Used Priority\n"


class Host:
    """A directory lies on the device that its file ``on`` names. A file is the node of the device that it names."""

    def __init__(self, machine: Machine) -> None:
        self.machine, self.guarded, self.asked = machine, set[DevNum](), list[DevNum]()
        machine.write("on", "8:1")
        machine.write("proc/swaps", SWAPS)
        self.mount("8:1", "ext4")
        self._search = CachedSystemSearch(machine.ids(), ["/state"])

    def mount(self, dev: str, fstype: str, options: str = "rw") -> None:
        self.machine.write("dev/root", "8:1")
        self.machine.mountinfo(f"20 1 {dev} / / rw - {fstype} /dev/root {options}\n")

    def swap_on(self) -> None:
        self.machine.write("dev/swap", "8:49")
        self.machine.write("proc/swaps", f"{SWAPS}/dev/swap partition 1 0 -2\n")

    def found(self) -> system.SystemDevices:
        self.asked.clear()
        return self._search(guarded=self._is_guarded)

    def _is_guarded(self, dev: DevNum) -> bool:
        self.asked.append(dev)
        return dev in self.guarded


def made_up_stat(path: Path) -> SimpleNamespace:
    if path.is_file():
        return SimpleNamespace(on=DevNum(0, 5), node=DevNum.parse(path.read_text()))
    return SimpleNamespace(on=DevNum.parse((path / "on").read_text()), node=None)


@pytest.fixture
def host(san: Machine, monkeypatch: pytest.MonkeyPatch) -> Host:
    for module in (system, system.mounts):
        monkeypatch.setattr(module, "cached_stat", made_up_stat)
    for module in (nodes, system.mounts):
        monkeypatch.setattr(module, "number_of", lambda info: info.node)
    monkeypatch.setattr(system, "filesystem_of", lambda info: info.on)
    return Host(san)


def test_nothing_is_searched_while_only_other_devices_come(host: Host) -> None:
    first = host.found()
    host.machine.dm(1, "vg-guest", lv_uuid("g"), "sdc1")
    assert host.found() is first and SDA1 in first.reasons
    assert first == system_devices(host.machine.ids(), ["/state"])


def test_a_system_path_that_appears(host: Host) -> None:
    assert SDC1 not in host.found().reasons
    host.machine.write("boot/on", "8:33")
    assert host.found().reasons[SDC1] == "holds /boot"
    shutil.rmtree(host.machine.root / "boot")
    assert SDC1 not in host.found().reasons


def test_a_link_that_leads_to_another_device(host: Host) -> None:
    link = host.machine.root / "state"
    for dev in (SDC1, SDD1):
        host.machine.write(f"dev/{dev}", str(dev))
        link.unlink(missing_ok=True)
        link.symlink_to(f"dev/{dev}")
        assert {SDC1, SDD1} & host.found().reasons.keys() == {dev}


def test_a_mount_with_other_options(host: Host) -> None:
    host.machine.write("dev/log", "8:33")
    assert SDC1 not in host.found().reasons
    host.mount("8:1", "xfs", "rw,logdev=/dev/log")
    assert SDC1 in host.found().reasons


def test_a_new_disk_below_the_root(host: Host) -> None:
    host.machine.write("on", str(host.machine.dm(1, "vg-root", lv_uuid("r"), "sda1")))
    assert SDC1 not in host.found().reasons
    host.machine.stack("dm-1", "sdc1")
    assert SDC1 in host.found().reasons


def test_a_new_member_of_a_btrfs_root(host: Host) -> None:
    host.machine.write("on", "0:30")
    host.mount("0:30", "btrfs")
    host.machine.write("sys/fs/btrfs/uuid/devices/sda1/dev", "8:1")
    assert SDC1 not in host.found().reasons and not host.found().unresolved
    host.machine.write("sys/fs/btrfs/uuid/devices/sdc1/dev", "8:33")
    assert SDC1 in host.found().reasons


def test_swap_that_comes_and_goes(host: Host) -> None:
    assert SDD1 not in host.found().reasons
    host.swap_on()
    assert host.found().reasons[SDD1] == system.SWAP
    host.machine.write("proc/swaps", SWAPS)
    assert SDD1 not in host.found().reasons and not host.asked


def test_the_guard_is_asked_about_active_swap_each_time(host: Host) -> None:
    """It forgets guarded swap that it is not asked about."""
    host.swap_on()
    assert host.found() is host.found() and host.asked == [SDD1]
    host.guarded.add(SDD1)
    assert SDD1 not in host.found().reasons


def test_what_could_not_be_read_is_read_again(host: Host) -> None:
    assert not host.found().unresolved
    host.machine.write("boot/on", "damaged")
    assert host.found().unresolved
    host.machine.write("boot/on", "8:33")
    assert SDC1 in host.found().reasons
