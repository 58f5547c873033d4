# SPDX-License-Identifier: GPL-2.0-or-later
"""Which stacks become outdated, by which leases, and how they are stopped. The simulation has the orders of events."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from lab_node import ME, OTHER, SAN

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.checks.outdated_remedies import describe
from enforcer.daemon.checks.outdated_watch import OutdatedWatch
from enforcer.daemon.devices.guard.guard_leases import GuardLease, GuardLeaseState
from enforcer.daemon.devices.outdated_stacks import OutdatedStacks
from enforcer.daemon.wiring.devices import make_devices
from enforcer.health import own
from enforcer.kernel.abi import GuardFlag, GuardState
from enforcer.model.disks.resource import DevNum, Mode, ResourceId
from enforcer.model.lease import UNREPORTED, HeldLease, Holder, Lease, Liveness
from enforcer.policy.rules import Defaults, Policy
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.identity.system import SystemDevices
from enforcer.storage.pools.zfs import ZfsConfig, zfs_pool
from tools.rig.disks import LabDisks
from tools.rig.machine import Machine, Mount, lv_uuid
from tools.rig.tables import DictTables

LUN, SECOND = ResourceId("wwn-0x5000c500a1b2c3d1"), ResourceId("wwn-0x5000c500a1b2c3d2")
SDA = DevNum(8, 0)
THEIRS = Lease(LUN, Mode.EX, OTHER, 7, "")
RESET = "echo b > /proc/sysrq-trigger"


class Standby(Machine):
    """A node whose stacks on sda and sdb have started before its daemon."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.disks = LabDisks(root)
        self.disks.is_open = lambda _: True
        self.tables = DictTables()
        self.lun("sda", SDA, LUN.lun)
        self.lun("sdb", DevNum(8, 16), SECOND.lun)

    def map(self, number: int, name: str, uuid: str, target: str, *lower: str) -> None:
        dev = self.dm(number, name, uuid, *lower)
        self.disks.mapper.names[dev], self.disks.mapper.others[dev] = (name, uuid), target

    def thin_pool(self) -> None:
        self.map(0, "vg-pool_tmeta", lv_uuid("m", "tmeta"), "linear", "sda")
        self.map(1, "vg-pool_tdata", lv_uuid("d", "tdata"), "linear", "sda")
        self.map(2, "vg-pool-tpool", lv_uuid("p", "tpool"), "thin-pool", "dm-0", "dm-1")
        self.map(3, "vg-v", lv_uuid("v"), "thin", "dm-2")

    def start(self, boot_id: str = ME.boot_id) -> None:
        self.stacks = OutdatedStacks(self.root / "outdated.json", boot_id)
        policy = CurrentPolicy(Policy(rules=(SAN,), defaults=Defaults()))
        self.devices = make_devices(
            self.tables,
            Identities.of_hardware(self.root),
            policy=policy,
            system=lambda **_: SystemDevices({}),
            deadline=False,
            outdated=self.stacks,
            run_dir=None,
            alone=False,
        )
        self.devices.scanner.initial_scan()
        self.devices.uses.older.start(self.disks.is_open)
        self.watch = OutdatedWatch(self.stacks, self.devices, self.tables, self.disks, ME, lambda *_: None)

    def hears(self, lease: Lease = THEIRS, liveness: Liveness = Liveness.LIVE) -> list[dict]:
        self.start()
        asyncio.run(self.watch.on_refusal(self.devices.known[SDA].device, [HeldLease(lease, liveness)]))
        return self.listed()

    def listed(self) -> list[dict]:
        return describe(self.watch.forget_stopped(), self.devices.catalogue)

    def entry(self, name: str):
        return self.tables.guard.get(self.number(name).to_kernel())


@pytest.fixture
def standby(tmp_path: Path) -> Standby:
    return Standby(tmp_path)


@pytest.mark.parametrize(
    ("lease", "liveness", "outdates"),
    [
        (THEIRS, Liveness.LIVE, True),
        (THEIRS, Liveness.STRANDED, True),
        (THEIRS, Liveness.PREEMPTIBLE, True),
        (replace(THEIRS, mode=Mode.CW), Liveness.LIVE, True),
        (THEIRS, Liveness.FENCED, False),
        (THEIRS, Liveness.REBOOTED, False),
        (replace(THEIRS, mode=Mode.PR), Liveness.LIVE, False),
        (replace(THEIRS, resource=SECOND), Liveness.LIVE, False),
        (replace(THEIRS, resource=ResourceId(LUN.lun, ("vg",))), Liveness.LIVE, False),
        (replace(THEIRS, holder=Holder(OTHER.node, f"{UNREPORTED}1", "")), Liveness.STRANDED, False),
        (replace(THEIRS, holder=replace(ME, boot_id="before")), Liveness.STRANDED, False),
    ],
)
def test_only_a_lease_under_which_another_node_may_write_there_outdates(standby, lease, liveness, outdates) -> None:
    standby.ext4("sda", mounted=True)
    assert bool(standby.hears(lease, liveness)) is outdates


@pytest.mark.parametrize(
    ("target", "outdates"),
    [
        *((target, True) for target in ("thin-pool", "raid", "mirror", "snapshot", "cache", "integrity", "future")),
        *((target, False) for target in ("linear", "striped", "crypt")),
    ],
)
def test_a_map_is_outdated_unless_it_is_passive(standby: Standby, target: str, outdates: bool) -> None:
    standby.map(0, "it's mine", "", target, "sda")
    assert [each["stop"] for each in standby.hears()] == ["dmsetup remove 'it'\"'\"'s mine'"] * outdates


def test_a_cluster_filesystem_is_not_outdated_but_any_other_is(standby: Standby, monkeypatch) -> None:
    monkeypatch.setattr(OutdatedWatch, "_seems_mounted", lambda _, device: device.dev == SDA)
    monkeypatch.setattr(OutdatedWatch, "_is_running", lambda *_: True)
    standby.write("sys/fs/gfs2/c:fs/id", "8:0\n")
    standby.write("sys/fs/gfs2/c:fs/lock_module/proto_name", "lock_dlm\n")
    assert not standby.hears()
    standby.write("sys/fs/gfs2/c:fs/lock_module/proto_name", "lock_nolock\n")
    assert standby.hears()


def test_a_thin_pool_with_a_mounted_volume_is_one_stack_that_is_stopped_from_the_top(standby: Standby) -> None:
    standby.thin_pool()
    standby.ext4("dm-3", mounted=True)
    (found,) = (x for x in own.node_findings({"outdated": standby.hears()}) if x.code == "outdated-stack")
    stop = "umount -A /dev/mapper/vg-v && lvchange -y -an vg/v && lvchange -y -an vg/pool"
    wipe = "dmsetup wipe_table --noflush --nolockfs vg-pool_tmeta vg-pool_tdata"
    assert found.subject == "vg/pool" and found.message.startswith("the thin pool vg/pool is outdated")
    assert found.remedy.split("; ") == [
        f"stop it before its next use: {stop}",
        f"or, to write least, lose its unwritten data: {wipe} && {stop}",
        "then start it again with enforcer mount DIRECTORY if fstab has its line, or else with: "
        "lvchange -ay -K vg/pool && lvchange -ay -K vg/v",
    ]


def test_an_array_is_started_again_by_its_uuid_before_the_volume_on_it(standby: Standby) -> None:
    standby.md(0, bytes(range(16)), "sda", "sdb")
    standby.map(0, "vg-v", lv_uuid("v"), "linear", "md0")
    assemble = f"mdadm --assemble /dev/md0 --uuid={bytes(range(16)).hex()}"
    assert [each["start"] for each in standby.hears()] == [f"{assemble} && lvchange -ay -K vg/v"]


def test_a_stack_lists_each_of_its_outdated_layers(standby: Standby) -> None:
    standby.md(0, bytes(range(16)), "sda", "sdb")
    standby.map(0, "vg-a", lv_uuid("a"), "cache", "md0")
    standby.map(1, "vg-b", lv_uuid("b"), "cache", "md0")
    assert [each["layers"] for each in standby.hears()] == [["/dev/md0", "vg/a", "vg/b"]]


def test_under_a_lease_of_the_whole_disk_the_kernel_passes_only_the_plain_volume_and_asks_about_lvm(standby) -> None:
    standby.thin_pool()
    standby.map(4, "vg-plain", lv_uuid("x"), "linear", "sda")
    standby.hears()
    standby.devices.entries.set_leases({LUN: GuardLease(GuardLeaseState.LIVE, 8)})
    states = [GuardState(standby.entry(name).state).name for name in ("dm-2", "dm-3", "dm-4", "sda")]
    assert states == ["FREE", "FREE", "LIVE", "LIVE"] and standby.entry("sda").flags & GuardFlag.ASKS
    for name in ("dm-3", "dm-2"):
        standby.remove(name)
    assert not standby.listed() and not standby.entry("sda").flags & GuardFlag.ASKS


def test_what_lies_on_an_array_is_stopped_before_it_and_only_a_reset_writes_less(standby: Standby) -> None:
    standby.md(0, bytes(range(16)), "sda", "sdb")
    standby.part("md0", 1, "259:0", name="md0p1")
    standby.map(0, "secret", "CRYPT-LUKS2-x", "crypt", "md0p1")
    standby.ext4("dm-0", mounted=True)
    (stack,) = standby.hears()
    assert stack["stop"] == "umount -A /dev/mapper/secret && dmsetup remove secret && mdadm --stop /dev/md0"
    assert (stack["stack"], stack["discard"], stack["discard_resets"]) == ("/dev/md0", RESET, True)
    assert stack["start"] == ""  # only its owner knows the key


def test_a_bcache_is_stopped_through_sysfs(standby: Standby) -> None:
    standby.virtual("bcache0", "251:0")
    standby.stack("bcache0", "sda")
    assert [each["stop"] for each in standby.hears()] == ["echo 1 > /sys/block/bcache0/bcache/stop"]


def test_the_cache_of_a_bcache_is_outdated_by_itself(standby: Standby) -> None:
    standby.write(standby.dirs["sda"] / "bcache/set/stop", "")
    assert [each["stop"] for each in standby.hears()] == ["echo 1 > /sys/dev/block/8:0/bcache/set/stop"]


def test_a_btrfs_is_outdated_on_all_members_and_under_its_own_number(standby: Standby) -> None:
    own_number = DevNum(0, 40)
    standby.btrfs(bytes(16), "sda", "sdb")
    standby.show_mounts([Mount(1, own_number, "/srv", "/dev/sdb", "btrfs")])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("enforcer.storage.mounts.device_at", lambda _, path: [standby.number(path.decode()[5:])])
        assert [each["stop"] for each in standby.hears()] == ["umount -A /dev/sdb"]
    standby.start()
    assert standby.tables.guard.get(own_number.to_kernel()).state == GuardState.FREE
    assert standby.stacks.layer_under(standby.devices.known[standby.number("sdb")].device)
    standby.btrfs(bytes(16))
    assert not standby.listed() and standby.tables.guard.get(own_number.to_kernel()) is None


def test_a_zfs_pool_is_outdated_until_it_is_imported_again(standby: Standby, monkeypatch) -> None:
    monkeypatch.setattr(
        standby.disks.zfs, "configs", lambda: {b"tank": ZfsConfig(zfs_pool(1, b"tank"), (b"/dev/sda",))}
    )
    monkeypatch.setattr("enforcer.storage.mounts.device_at", lambda *_: [SDA])
    standby.write("proc/spl/kstat/zfs/tank/iostats", "31 1 0x01 18 4896 100 200\n")
    (stack,) = standby.hears()
    assert (stack["stop"], stack["start"]) == ("zpool export tank", "zpool import -o cachefile=none tank")
    standby.write("proc/spl/kstat/zfs/tank/iostats", "31 1 0x01 18 4896 100 300\n")
    assert standby.listed()
    standby.write("proc/spl/kstat/zfs/tank/iostats", "47 1 0x01 18 4896 400 500\n")
    assert not standby.listed()


def test_only_a_daemon_of_the_same_boot_takes_the_list_over(standby: Standby) -> None:
    standby.thin_pool()
    before = standby.hears()
    standby.start()
    assert standby.listed() == before != []
    standby.start("another boot")
    assert not standby.listed()
    standby.write("outdated.json", '{"boot_id": "boot-1", "layers": [{}]}')
    standby.start()
    assert not standby.listed()


def test_a_command_is_never_shown_cut_short() -> None:
    (found, *_) = (x for x in own.node_findings({"outdated": [{"stop": "x" * 2000}]}) if x.code == "outdated-stack")
    assert "xxx" not in found.remedy and "outdated[].stop of enforcer status --json" in found.remedy
