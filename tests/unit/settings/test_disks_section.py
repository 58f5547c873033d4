# SPDX-License-Identifier: GPL-2.0-or-later
"""[disks] of the settings: what people copy into it, and what they are told if it names no disk."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.settings import SettingsErrors, parse
from enforcer.settings.disks import DiskId, DiskIdKind, parse_disk_id

FS, PV, GUID = "3f0c8a52-6a3e-4c1b-9d54-0e6f1f7a2b90", "Bv6mhW-3SoT-zfA6-VTMR-hD5n-XXxM-0t4Sz3", "1B2C3D4E-" + "A" * 4
GUID += "-4AAA-8BBB-0123456789AB"
PATH = "pci-0000:00:05.0-scsi-0:0:0:1"


def marks(text: str) -> list[str]:
    return [str(mark) for mark in parse(f"[disks]\ndb = {text}").disks.names["db"].ids]


@pytest.mark.parametrize(
    "text",
    [
        f"fs-uuid:{FS}",
        f"FS-UUID:{FS.upper()}",
        f"fs-uuid:{FS.replace('-', '')}",
        f"UUID={FS}",  # fstab
        f'UUID="{FS}"',  # blkid
        f"/dev/disk/by-uuid/{FS}",
        f"fs-uuid:/dev/disk/by-uuid/{FS}",
    ],
)
def test_a_filesystem_is_known_by_its_uuid_as_blkid_lsblk_and_fstab_write_it(text: str) -> None:
    assert marks(f"'{text}'") == [f"fs-uuid:{FS.replace('-', '')}"]


@pytest.mark.parametrize("uuid", ["1A2B-3C4D", "1a2b3c4d"])
def test_the_short_uuid_of_a_fat_filesystem_is_one(uuid: str) -> None:
    assert marks(f"'fs-uuid:{uuid}'") == ["fs-uuid:1a2b3c4d"]


@pytest.mark.parametrize(
    "text",
    [f"pv-uuid:{PV}", f"pv-uuid:{PV.replace('-', '')}", f'UUID="{PV}"', f"/dev/disk/by-id/lvm-pv-uuid-{PV}"],
)
def test_a_physical_volume_is_known_by_its_uuid_as_pvs_and_blkid_write_it(text: str) -> None:
    assert marks(f"'{text}'") == [f"pv-uuid:{PV.replace('-', '')}"]


def test_a_partition_table_is_known_by_its_guid_as_sgdisk_and_lsblk_write_it() -> None:
    assert (
        marks(f"'disk-guid:{GUID}'")
        == marks(f"'PTUUID={GUID.lower()}'")
        == [f"disk-guid:{GUID.replace('-', '').lower()}"]
    )


def test_each_node_may_have_a_path_of_its_own() -> None:
    text = f"['by-path:{PATH}', '/dev/disk/by-path/virtio-pci-0000:00:07.0']"
    assert marks(text) == [f"by-path:{PATH}", "by-path:virtio-pci-0000:00:07.0"]


@pytest.mark.parametrize(
    ("value", "word", "remedy"),
    [
        (f"'{FS}'", "does not say by what", "fs-uuid:UUID"),
        ("'PARTUUID=1234'", "names a partition", "disk-guid:GUID"),
        ("'/dev/disk/by-label/data'", "any filesystem may have", "fs-uuid:UUID"),
        ("'/dev/sdb'", "does not say by what", "by-path:LINK"),
        (f"'pv-uuid:{FS}'", "not the UUID of a physical volume", "pvs -o"),
        ("'fs-uuid:data'", "not the UUID of a filesystem", "blkid"),
        ("'disk-guid:0x1234abcd'", "not the GUID of a disk with a GPT", "sgdisk -p"),
        (f"'by-path:{PATH}-part1'", "not a link to a whole disk", "without -part1"),
        (f"'by-path:/dev/disk/by-uuid/{FS}'", "has a link of by-uuid", "link alone"),
        ("''", "does not say by what", "fs-uuid:UUID"),
        ("[]", "is empty", "Name at least one"),
        ("5", "must be a string or a list", "Write"),
        ("['by-path:x', 5]", "must be a list of strings", "Write"),
        ("{ uuid = 'x' }", "is a table", "in quotes"),
    ],
)
def test_what_names_no_disk_is_an_error_with_its_line_and_the_right_form(value: str, word: str, remedy: str) -> None:
    with pytest.raises(SettingsErrors) as caught:
        parse(f"[disks]\n\ndb = {value}", "f")
    (problem,) = caught.value.problems
    assert (problem.file, problem.line) == ("f", 3)
    assert word in problem.message and remedy in problem.remedy


def test_one_disk_cannot_have_two_names() -> None:
    with pytest.raises(SettingsErrors) as caught:
        parse(f"[disks]\na = 'UUID={FS}'\nb = 'fs-uuid:{FS.upper()}'", "f")
    assert "f:3: " in str(caught.value) and 'is "a" already, at f:2. Remove one of them.' in str(caught.value)


def test_a_name_that_cannot_be_a_key_in_the_store_is_an_error() -> None:
    for name in ("'a/b'", "''", "'-a'", "'\u00e4'", f"'{'a' * 64}'"):
        with pytest.raises(SettingsErrors, match="cannot name a disk"):
            parse(f"[disks]\n{name} = 'UUID={FS}'")


@given(st.text(max_size=40) | st.from_regex(r"(fs-uuid|pv-uuid|disk-guid|by-path):[0-9a-fA-F-]{0,40}", fullmatch=True))
def test_any_text_is_a_mark_that_reads_as_itself_or_an_error(text: str) -> None:
    found = parse_disk_id(text)
    if isinstance(found, DiskId):
        assert parse_disk_id(str(found)) == found and found.kind in DiskIdKind
    else:
        assert all(found)


def test_an_error_here_does_not_keep_the_keeper_from_renewing() -> None:
    """It never asks for a disk's name, and without it a healthy node would lose its session."""
    text = "[node]\nname = 'n7'\n[disks]\ndb = 'nonsense'\n"
    with pytest.raises(SettingsErrors):
        parse(text)
    kept = parse(text, fencing=False)
    assert (kept.node.name, kept.disks.names) == ("n7", {})
