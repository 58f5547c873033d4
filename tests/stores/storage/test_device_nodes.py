# SPDX-License-Identifier: GPL-2.0-or-later
"""Device nodes, which only root may make and open."""

from __future__ import annotations

import errno
import os
import stat
import subprocess
from pathlib import Path

import pytest

from enforcer.cli.planning.find_device import find
from enforcer.model.disks.resource import DevNum
from enforcer.storage import sources, uevents
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.usage import exclusive_open
from tools.rig.machine import Machine

root_only = pytest.mark.skipif(os.geteuid() != 0, reason="needs root for device nodes")


ABSENT = DevNum(240, 4711 % 256)  # a local/experimental major with no driver


@root_only
def test_the_probe_sees_a_claim_and_none_on_a_device_that_is_free_or_not_there(tmp_path: Path) -> None:
    image, place = tmp_path / "image", tmp_path / "nodes"
    image.write_bytes(bytes(1 << 20))
    place.mkdir()
    loop = subprocess.check_output(["losetup", "--find", "--show", image], text=True).strip()
    try:
        number, disks = Path(loop).stat().st_rdev, DiskAccess(place)
        dev = DevNum(os.major(number), os.minor(number))
        claim = os.open(loop, os.O_RDONLY | os.O_EXCL)
        assert exclusive_open.probe_exclusive(disks, dev) is True
        os.close(claim)
        assert exclusive_open.probe_exclusive(disks, dev) is False
    finally:
        subprocess.run(["losetup", "--detach", loop], check=True)
    assert exclusive_open.probe_exclusive(disks, ABSENT) in (False, None)
    assert exclusive_open.probe_exclusive(DiskAccess(), ABSENT) is None, (
        "no node and none may be made: unknown, not free"
    )
    assert list(place.iterdir()) == [], "the private node is gone"


@root_only
@pytest.mark.parametrize("make", [True, False])
def test_a_node_with_another_number_is_never_opened(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, make: bool
) -> None:
    machine.plain("vda", "240:7")
    try:
        os.mknod(machine.root / "dev/vda", stat.S_IFBLK | 0o600, os.makedev(7, 0))
    except PermissionError:
        pytest.skip("mknod is not allowed here")
    opened = []
    real = os.open
    monkeypatch.setattr(os, "open", lambda path, *rest, **more: opened.append(str(path)) or real(path, *rest, **more))
    disks = DiskAccess(tmp_path if make else None, root=machine.root)
    with pytest.raises(OSError) as caught, disks.opened(DevNum(240, 7)):
        pass
    assert (caught.value.errno == errno.ENOENT) is not make
    assert str(machine.root / "dev/vda") not in opened
    assert [each.name for each in tmp_path.iterdir()] == ["root"]


class Task:
    """A made-up /proc/<tid> with a root and a working directory."""

    def __init__(self, proc: Path, root: Path, cwd: Path) -> None:
        (proc / "7").mkdir(parents=True)
        (proc / "7/root").symlink_to(root)
        (proc / "7/cwd").symlink_to(cwd)


@pytest.fixture
def caller(tmp_path: Path) -> Path:
    root = tmp_path / "callers root"
    (root / "dev/sub").mkdir(parents=True)
    try:
        os.mknod(root / "dev/disk", stat.S_IFBLK | 0o600, os.makedev(240, 1))
        os.mknod(tmp_path / "outside", stat.S_IFBLK | 0o600, os.makedev(240, 2))
    except PermissionError:
        pytest.skip("mknod is not allowed here")
    (root / "dev/absolute").symlink_to("/dev/disk")
    (root / "dev/out").symlink_to("../../outside")
    (root / "dev/loop").symlink_to("loop")
    Task(tmp_path / "proc", root, root / "dev/sub")
    return tmp_path / "proc"


@pytest.mark.parametrize(
    "source",
    [b"/dev/disk", b"/dev/absolute", b"/../../dev/disk", b"../disk", b"../absolute", b"../../../../dev/disk"],
)
def test_a_source_means_what_it_means_in_the_callers_root(caller: Path, source: bytes) -> None:
    assert sources.resolve(7, source, proc=caller) == DevNum(240, 1)


@pytest.mark.parametrize(
    "source",
    [
        b"/dev/out",
        b"../out",
        b"",
        b"none",
        b"/dev",
        b"/dev/loop",
        b"/nothing",
        b"a\0b",
        b"x" * 5000,
        b"UUID=1",
    ],
)
def test_a_source_that_names_no_device_or_leaves_the_root_is_none(caller: Path, source: bytes) -> None:
    assert sources.resolve(7, source, proc=caller) is None


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to have the kernel announce a device")
def test_the_kernels_own_announcement_is_received() -> None:
    import select

    try:
        sock = uevents.UeventSocket()
    except OSError as error:
        pytest.skip(f"no uevent socket here: {error}")
    with sock:
        try:
            Path("/sys/class/block/loop0/uevent").write_text("change")
        except OSError as error:
            pytest.skip(f"no loop0 to announce: {error}")
        if not select.select([sock], [], [], 2)[0]:
            pytest.skip("uevents do not reach this network namespace")
        assert "loop0" in [event.name for event in sock.drain()]


@pytest.mark.parametrize(
    "name", ["UUID=ab-12", "/dev/disk/by-uuid/ab-12", "ID=lvm-pv-uuid-x1", "lvm-pv-uuid-x1", "vda"]
)
def test_policy_which_follows_the_links_that_fstab_and_udev_name(tmp_path: Path, name: str) -> None:
    machine = Machine(tmp_path / "root")
    machine.plain("vda", "252:0", serial="a1")
    try:
        os.mknod(machine.root / "dev/vda", stat.S_IFBLK | 0o600, os.makedev(252, 0))
    except PermissionError:
        pytest.skip("mknod is not allowed here")
    for link in ("by-uuid/ab-12", "by-id/lvm-pv-uuid-x1"):
        path = machine.root / "dev/disk" / link
        path.parent.mkdir(parents=True)
        path.symlink_to("../../vda")
    assert find(name, machine.ids().resolve_all(), machine.root).name == "vda"
