# SPDX-License-Identifier: GPL-2.0-or-later
"""What real tools write on a disk, and print of it, is found again by [disks]."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab_images import sparse, tool

from enforcer.model.disks.resource import DevNum
from enforcer.settings import parse
from enforcer.storage.identity.given_names import make_name_resolver
from enforcer.storage.identity.resolve import Identities
from tools.rig.disks import LabDisks
from tools.rig.machine import Machine

VDB = DevNum(254, 16)
#: LVM looks at the test's own loop device and at nothing else on this machine.
ALONE = (
    'devices {{ filter=["a|^{0}$|", "r|.*|"] use_devicesfile=0 scan_lvs=0 }} backup {{ backup=0 archive=0 }} '
    "global {{ event_activation=0 }} activation {{ udev_sync=0 udev_rules=0 }}"
)


def name(machine: Machine, image: Path, known_by: str) -> str:
    """The name that a virtio disk with these contents has, if the settings know it so."""
    machine.plain("vdb", str(VDB))
    disks = LabDisks(machine.root)
    disks.load(VDB, image)
    given = make_name_resolver(parse(f"[disks]\ndb = '{known_by}'", "f").disks.names, disks, "n1")
    identities = Identities(machine.root, node="n1", given=given, volumes=None, memory=None)
    identities.read_all_names()
    return str(identities.resolve(VDB).resources[0])


def probed(image: Path, tag: str) -> str:
    """What blkid prints: TAG="value"."""
    found = re.search(rf' ({tag}="[^"]+")', tool("blkid", "-p", image).decode())
    assert found is not None
    return found[1]


@pytest.mark.parametrize(
    "make",
    [("mkfs.ext4", "-q"), ("mkfs.xfs", "-q"), ("mkfs.btrfs", "-q"), ("mkfs.vfat",), ("mkswap",)],
    ids=lambda make: make[0],
)
def test_by_the_uuid_that_blkid_prints(machine: Machine, tmp_path: Path, make: tuple[str, ...]) -> None:
    if shutil.which(make[0], path=f"{os.environ['PATH']}:/usr/sbin:/sbin") is None:
        pytest.skip(f"{make[0]} is not installed")
    image = sparse(tmp_path / "disk", 320)
    tool(*make, image)
    assert name(machine, image, probed(image, "UUID")) == "given-db"


def test_by_the_guid_of_its_partition_table(machine: Machine, tmp_path: Path) -> None:
    image = sparse(tmp_path / "disk", 16)
    tool("sfdisk", "-q", image, input=b"label: gpt\nsize=4MiB\n")
    assert name(machine, image, probed(image, "PTUUID")) == "given-db"


def test_by_the_filesystem_on_one_of_its_partitions(machine: Machine, tmp_path: Path) -> None:
    image, part = sparse(tmp_path / "disk", 16), sparse(tmp_path / "part", 8)
    tool("sfdisk", "-q", image, input=b"label: gpt\nstart=2048, size=8MiB\n")
    tool("mkfs.ext4", "-q", part)
    with image.open("r+b") as disk:
        disk.seek(2048 * 512)
        disk.write(part.read_bytes())
    assert name(machine, image, probed(part, "UUID")) == "given-db"


@pytest.fixture
def volume(tmp_path: Path) -> Iterator[Path]:
    """A file that is a physical volume. LVM makes them on block devices only."""
    image = sparse(tmp_path / "disk", 16)
    try:
        loop = tool("losetup", "--find", "--show", image).decode().strip()
    except AssertionError as error:
        pytest.skip(f"loop devices do not work here: {error}")
    try:
        tool("pvcreate", "-q", "--config", ALONE.format(loop), loop)
        yield image
    finally:
        tool("losetup", "--detach", loop)


def test_by_the_uuid_of_a_physical_volume(machine: Machine, volume: Path) -> None:
    uuid = probed(volume, "UUID").partition("=")[2].strip('"')
    assert name(machine, volume, f"pv-uuid:{uuid}") == "given-db"
    assert name(Machine(volume.parent / "other"), volume, f'UUID="{uuid}"') == "given-db", "as lsblk -f prints it"


def test_by_the_path_that_udev_links(machine: Machine, tmp_path: Path) -> None:
    links = machine.root / "dev/disk/by-path"
    links.mkdir(parents=True)
    (links / "pci-0000:00:07.0").symlink_to("../../vdb")
    assert name(machine, sparse(tmp_path / "disk", 1), "/dev/disk/by-path/pci-0000:00:07.0") == "given-db"
