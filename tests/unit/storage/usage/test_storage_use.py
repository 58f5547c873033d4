# SPDX-License-Identifier: GPL-2.0-or-later
from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable
from pathlib import Path

import pytest

from enforcer.model.disks.resource import DevNum
from enforcer.storage import caches, mounts, nodes, sources
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.identity import system
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.identity.system import system_devices
from enforcer.storage.usage import exclusive_open, scan
from enforcer.storage.usage.mount_points import mount_points
from tools.rig.disks import Does, LabDisks
from tools.rig.machine import Machine, lv_uuid

ABSENT = DevNum(240, 4711 % 256)  # a local/experimental major with no driver


def line(number: int, dev: str, target: str, fstype: str, source: str, options: str = "rw") -> str:
    return f"{number} 1 {dev} / {target} rw - {fstype} {source} {options}\n"


def fake(table: dict[bytes, str]) -> Callable[[bytes], DevNum]:
    def device_of(path: bytes) -> DevNum:
        if path not in table:
            raise FileNotFoundError(path)
        return DevNum.parse(table[path])

    return device_of


def nodes_for(machine: Machine, monkeypatch: pytest.MonkeyPatch, **numbers: str) -> None:
    """Pretend that files in dev/ are block nodes."""
    real = nodes.number_of
    inodes = {}
    for name, number in numbers.items():
        machine.write(f"dev/{name}", "")
        inodes[(machine.root / "dev" / name).stat().st_ino] = DevNum.parse(number)

    def pretend(info: os.stat_result) -> DevNum | None:
        return inodes.get(info.st_ino) or real(info)

    monkeypatch.setattr(nodes, "number_of", pretend)
    monkeypatch.setattr(mounts, "number_of", pretend)


def test_what_holds_the_root_is_system_down_to_the_disk_but_its_sibling_partition_is_not(
    san: Machine,
) -> None:
    san.mountinfo(line(20, "8:1", "/", "ext4", "/dev/sda1"))
    found = system_devices(san.ids(), device_of=fake({b"/": "8:1", b"/usr": "8:1"}))
    assert found.reasons == {DevNum(8, 1): "holds /", DevNum(8, 0): "holds /"} and not found.unresolved


def test_an_lv_over_multipath_makes_every_path_a_system_device(san: Machine) -> None:
    san.dm(0, "mpatha", "mpath-3", "sda", "sdb")
    san.dm(1, "vg-usr", lv_uuid("u"), "dm-0")
    san.mountinfo(line(20, "253:1", "/usr", "xfs", "/dev/mapper/vg-usr"))
    found = system_devices(san.ids(), device_of=fake({b"/usr": "253:1"}))
    assert set(found.reasons) == {DevNum(253, 1), DevNum(253, 0), DevNum(8, 0), DevNum(8, 16)}
    assert set(found.reasons.values()) == {"holds /usr"}


def test_swap_on_a_guarded_device_makes_nothing_the_systems(san: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else its whole disk were unguarded, and with it the partitions that others have."""
    nodes_for(san, monkeypatch, sdd1="8:49")
    san.write("proc/swaps", "Filename Type Size Used Priority\n/dev/sdd1 partition 1 0 -2\n/swapfile file 1 0 -3\n")
    for guarded in (8, 49), (8, 2):
        table = {b"/": "8:1", b"/swapfile": "8:2"}
        found = system_devices(san.ids(), device_of=fake(table), guarded=lambda dev, it=guarded: dev == DevNum(*it))
        swaps = {dev for dev, reason in found.reasons.items() if reason == "holds active swap"}
        assert DevNum(*guarded) not in swaps and len(swaps & {DevNum(8, 49), DevNum(8, 2)}) == 1
    assert "holds /" in system_devices(san.ids(), device_of=fake(table), guarded=lambda _: True).reasons.values()


def test_given_paths_and_swap_areas_are_kept_too(san: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes_for(san, monkeypatch, sdd1="8:49")
    san.write("proc/swaps", "Filename Type Size Used Priority\n/dev/sdd1 partition 1 0 -2\n/swapfile file 1 0 -3\n")
    table = {b"/": "8:1", b"/var/lib/store": "8:33", b"/swapfile": "8:2"}
    found = system_devices(san.ids(), [Path("/var/lib/store")], device_of=fake(table)).reasons
    assert found[DevNum(8, 33)] == "holds /var/lib/store" and found[DevNum(8, 32)] == "holds /var/lib/store"
    assert found[DevNum(8, 49)] == "holds active swap" and found[DevNum(8, 2)] == "holds active swap"


def test_all_members_of_a_btrfs_root_are_system(san: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes_for(san, monkeypatch, sda1="8:1")
    san.btrfs(bytes(16), "sda1", "sdc1")
    san.mountinfo(line(20, "0:30", "/", "btrfs", "/dev/sda1", "rw,subvol=/@"))
    found = system_devices(san.ids(), device_of=fake({b"/": "0:31"}))  # a subvolume's own number
    assert set(found.reasons) == {DevNum(8, n) for n in (0, 1, 32, 33)} and not found.unresolved


def test_mount_points_are_found_by_device_also_where_mountinfo_has_another_number(
    san: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes_for(san, monkeypatch, sda1="8:1")
    san.btrfs(bytes(16), "sda1", "sdc1")
    others = "".join(line(n, f"0:{n}", f"/run/{n}", "overlay", "o", "lowerdir=/8:33") for n in range(100, 120))
    btrfs = line(20, "0:30", "/srv/b", "btrfs", "/dev/sda1", "rw,subvol=/@")
    san.write("proc/1/mountinfo", others + btrfs + line(21, "8:32", "/srv/a", "ext4", "/dev/x"))
    san.write("proc/7/mountinfo", line(22, "8:32", "/in/a\\040container", "ext4", "/dev/x"))
    asked = {DevNum(8, 33), DevNum(8, 32), DevNum(8, 48)}
    found = mount_points(san.root, asked)
    assert {dev: [each.target for each in there] for dev, there in found.items()} == {
        DevNum(8, 33): [b"/srv/b"],
        DevNum(8, 32): [b"/srv/a"],
    }
    assert [each.target for each in mount_points(san.root, asked, 7)[DevNum(8, 32)]] == [b"/in/a container"]
    assert mount_points(san.root, asked, 8) == {}, "that process is gone"


def test_the_layers_of_an_overlay_root_are_followed(san: Machine) -> None:
    san.mountinfo(
        line(20, "0:30", "/", "overlay", "overlay", r"rw,lowerdir=/low\134:er:/b,upperdir=/up,workdir=/up/w")
        + line(21, "8:1", "/up", "ext4", "/dev/sda1")
        + line(22, "8:33", r"/low:er", "squashfs", "/dev/sdc1")
    )
    table = {b"/": "0:30", b"/up": "8:1", b"/low:er": "8:33", b"/b": "8:49"}
    found = system_devices(san.ids(), device_of=fake(table))
    assert {DevNum(8, 1), DevNum(8, 33), DevNum(8, 49)} <= set(found.reasons)


def test_an_external_log_device_is_system_too(san: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes_for(san, monkeypatch, sdd1="8:49")
    san.mountinfo(line(20, "8:1", "/", "xfs", "/dev/sda1", "rw,logdev=/dev/sdd1"))
    assert DevNum(8, 49) in system_devices(san.ids(), device_of=fake({b"/": "8:1"})).reasons


def test_a_hidden_mount_below_another_is_not_taken_for_the_one_that_is_seen(san: Machine) -> None:
    san.mountinfo(line(20, "8:33", "/var", "ext4", "/dev/sdc1") + line(21, "8:1", "/", "ext4", "/dev/sda1"))
    found = system_devices(san.ids(), device_of=fake({b"/": "8:1", b"/var": "8:1"}))
    assert set(found.reasons) == {DevNum(8, 0), DevNum(8, 1)}


def test_a_system_path_without_any_device_is_passed_over_or_reported(san: Machine) -> None:
    san.mountinfo(line(20, "0:9", "/", "9p", "host") + line(21, "0:8", "/boot", "autofs", "systemd-1"))
    found = system_devices(san.ids(), device_of=fake({b"/": "0:9", b"/boot": "0:8"}))
    assert found.reasons == {} and found.unresolved == ("holds /boot: no block device found for autofs",)


def test_this_machines_own_root_device_is_found_if_it_has_one() -> None:
    dev = nodes.filesystem_of(Path("/").stat())
    found = system_devices(Identities.of_hardware())
    assert not dev.major or found.reasons[dev] == "holds /"


def process(machine: Machine, pid: int, namespace: str, mountinfo: str = "", comm: str = "dd") -> Path:
    directory = machine.root / "proc" / str(pid)
    (directory / "ns").mkdir(parents=True)
    (directory / "ns/mnt").symlink_to(f"mnt:[{namespace}]")
    machine.write(directory / "mountinfo", mountinfo)
    machine.write(directory / "comm", comm + "\n")
    (directory / "fd").mkdir()
    (directory / "fdinfo").mkdir()
    return directory


def test_mounts_of_every_namespace_are_uses(san: Machine) -> None:
    process(san, 1, "1", line(20, "8:1", "/srv", "ext4", "/dev/sda1"))
    process(san, 2, "2", "")  # just ending
    process(san, 3, "2", line(20, "8:33", "/in/container", "xfs", "/dev/sdc1"))
    found = scan.scan(san.root)
    assert found[DevNum(8, 1)].describe() == "mounted at /srv"
    assert found[DevNum(8, 33)].describe() == "mounted at /in/container" and found[DevNum(8, 33)].fstypes == {"xfs"}
    assert DevNum(8, 2) not in found


def test_holders_and_swap_are_uses(san: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes_for(san, monkeypatch, sdd1="8:49")
    san.dm(0, "vg-x", lv_uuid("x"), "sdc1")
    san.write("proc/swaps", "Filename\n/dev/sdd1 partition 1 0 -2\n")
    found = scan.scan(san.root)
    assert found[DevNum(8, 33)].describe() == "held by dm-0" and found[DevNum(8, 49)].describe() == "active swap"


def test_an_open_for_writing_is_a_use_and_one_for_reading_is_not(san: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes_for(san, monkeypatch, sda="8:0", sdc="8:32", sdd="8:48")
    table = line(30, "0:5", "/dev", "devtmpfs", "dev") + line(31, "0:50", "/n", "9p", "server")
    one = process(san, 7, "1", table, comm="d\x1bd")
    for number, (name, flags, mount) in enumerate((("sda", "0100001", 30), ("sdc", "0100000", 30), ("sdd", "02", 31))):
        (one / "fd" / str(number)).symlink_to(san.root / "dev" / name)
        san.write(one / "fdinfo" / str(number), f"pos:\t0\nflags:\t{flags}\nmnt_id:\t{mount}\n")
    (one / "fd/9").symlink_to("socket:[1]")
    san.write(one / "fdinfo/9", "flags:\t02\n")
    found = scan.scan(san.root)
    assert found[DevNum(8, 0)].describe() == "open for writing by d\\x1bd (pid 7)"
    assert DevNum(8, 32) not in found, "read-only"
    assert DevNum(8, 48) not in found, "on a filesystem that would ask its server"


@pytest.mark.parametrize("change", ["closed", "only reads", "another disk", "another mount"])
def test_a_finding_is_read_again_from_its_own_descriptor(
    san: Machine, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    nodes_for(san, monkeypatch, sda="8:0", sdc="8:32")
    one = process(san, 7, "1", line(30, "0:5", "/dev", "devtmpfs", "dev"), comm="dd")

    def reopen(name: str, flags: str = "02", mount: int = 30) -> None:
        (one / "fd/3").unlink(missing_ok=True)
        (one / "fd/3").symlink_to(san.root / "dev" / name)
        san.write(one / "fdinfo/3", f"flags:\t{flags}\nmnt_id:\t{mount}\n")

    reopen("sda")
    used = scan.scan(san.root)[DevNum(8, 0)]
    assert list(scan.recheck(used)) == [used]
    {
        "closed": (one / "fdinfo/3").unlink,
        "only reads": lambda: reopen("sda", flags="00"),
        "another disk": lambda: reopen("sdc"),
        "another mount": lambda: reopen("sda", mount=31),
    }[change]()
    assert list(scan.recheck(used)) == [scan.Usage()]


def test_a_mount_whose_id_went_to_another_mount_is_not_found_again(san: Machine) -> None:
    one = process(
        san, 1, "1", line(120, "8:2", "/", "ext4", "/dev/sda2") + line(20, "8:1", "/srv", "ext4", "/dev/sda1")
    )
    used = scan.scan(san.root)[DevNum(8, 1)]
    assert [each.describe() for each in scan.recheck(used)] == ["mounted at /srv"]
    san.write(one / "mountinfo", line(20, "0:40", "/srv", "tmpfs", "none"))
    assert list(scan.recheck(used)) == [scan.Usage()]


@pytest.mark.parametrize("good_calls", range(4))
def test_a_shortage_of_descriptors_hides_no_writer(
    san: Machine, monkeypatch: pytest.MonkeyPatch, good_calls: int
) -> None:
    nodes_for(san, monkeypatch, sda="8:0")
    one = process(san, 7, "1", line(30, "0:5", "/dev", "devtmpfs", "dev"), comm="dd")
    (one / "fd/3").symlink_to(san.root / "dev/sda")
    san.write(one / "fdinfo/3", "pos:\t0\nflags:\t0100001\nmnt_id:\t30\n")
    fails = [False] * good_calls + [True]

    def short_once(call):
        def called(name, *rest, **more):
            in_proc = isinstance(name, int) or "dir_fd" in more or str(name).endswith(("/proc", "/fdinfo"))
            if in_proc and fails and fails.pop(0):
                raise OSError(errno.EMFILE, "Too many open files")
            return call(name, *rest, **more)

        return called

    monkeypatch.setattr(os, "open", short_once(os.open))
    monkeypatch.setattr(os, "listdir", short_once(os.listdir))
    assert scan.scan(san.root)[DevNum(8, 0)].describe() == "open for writing by dd (pid 7)"
    assert not fails


def test_this_machines_own_uses_are_found() -> None:
    found = scan.scan()
    dev = nodes.filesystem_of(Path("/").stat())
    assert not dev.major or "mounted at" in found[dev].describe()


@pytest.mark.parametrize(
    ("error", "claimed"),
    [
        (errno.EBUSY, True),
        (errno.ENXIO, False),
        (errno.ENOMEDIUM, False),
        (errno.EPERM, None),
        (errno.EIO, None),
    ],
)
def test_only_ebusy_means_claimed_and_an_unclear_error_never_means_free(error: int, claimed: bool | None) -> None:
    disks = LabDisks()
    disks.write(ABSENT, 0, b"")
    disks.fail(Does.CLAIM, ABSENT, error)
    assert exclusive_open.probe_exclusive(disks, ABSENT) is claimed


def test_the_partition_digest_follows_the_table_and_nothing_else() -> None:
    gpt = bytearray(8192)
    gpt[512:520] = b"EFI PART"
    first = caches.table_digest(bytes(gpt), 512)
    gpt[0:100] = b"b" * 100  # boot code
    gpt[1024:2048] = b"x" * 1024
    assert caches.table_digest(bytes(gpt), 512) == first
    for at in (446, 600):
        changed = bytearray(gpt)
        changed[at] ^= 1
        assert caches.table_digest(bytes(changed), 512) != first
    assert caches.table_digest(bytes(gpt), 4096) != first, "another block size, another header"


def test_cache_calls_on_a_device_that_is_not_there_raise_only_oserror() -> None:
    for call in (caches.flush_and_drop, caches.reread_partitions, caches.read_table_digest):
        with pytest.raises(OSError):
            call(DiskAccess(), ABSENT)


def test_a_task_that_is_gone_and_our_own_task_are_resolved_without_an_exception() -> None:
    assert sources.resolve(2**22 + 1, b"/dev/null") is None
    assert sources.resolve(os.getpid(), b"/dev/null") is None, "no block device"
    if stat.S_ISBLK(Path("/dev/loop0").stat().st_mode if Path("/dev/loop0").exists() else 0):
        assert sources.resolve(os.getpid(), b"/dev/loop0") == DevNum(7, 0)
        assert sources.resolve(os.getpid(), b"/dev/loop0", may_wait=False) == DevNum(7, 0), "just looked up, so cached"


def test_only_a_regular_file_of_a_task_is_read(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"abc")
    os.mkfifo(tmp_path / "pipe")
    assert sources.read_file(os.getpid(), bytes(tmp_path / "file"), 2) == b"ab"
    with pytest.raises(OSError, match="not a regular file"):
        sources.read_file(os.getpid(), bytes(tmp_path / "pipe"), 2)


def test_all_system_paths_are_checked() -> None:
    assert set(system.SYSTEM_PATHS) >= {"/", "/usr", "/etc", "/boot", "/var"}
