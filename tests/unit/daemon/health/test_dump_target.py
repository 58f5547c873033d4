# SPDX-License-Identifier: GPL-2.0-or-later
"""The finding about a target of kdump that needs a lease."""

from __future__ import annotations

import pytest

from enforcer.boot.fstab import note
from enforcer.daemon.health.dump_target import leased_targets

DEBIAN, RED_HAT = "etc/default/kdump-tools", "etc/kdump.conf"
ENABLED = "etc/systemd/system/multi-user.target.wants/kdump.service"
DISKS = {"/dev/var": note.LEASED, "/dev/disk/by-uuid/1": note.LEASED, "/dev/own": note.LOCAL, "/dev/ha": note.MANAGED}
FILES = {
    "etc/fstab": "/dev/var /var ext4\nUUID=1 /srv ext4\n/dev/own /own ext4\n/srv/a /bound none bind\n",
    "etc/systemd/system/ha.mount": "[Mount]\nWhat=/dev/ha\nWhere=/ha\n",
    "dev/disk/by-uuid/other": "",
    note.FILE: note.BootNote(DISKS).text(),
    ENABLED: "",
}


def subjects(root, files):
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
    return [each.subject for each in leased_targets(root)]


@pytest.mark.parametrize(
    ("file", "text", "found"),
    [
        (DEBIAN, 'USE_KDUMP=1\nKDUMP_COREDIR="/srv/my dumps" # here\n#SSH="a@b"', "/srv/my dumps"),
        (DEBIAN, "USE_KDUMP=1\nKDUMP_COREDIR=/own\nKDUMP_COREDIR=/bound", "/bound"),
        (DEBIAN, "USE_KDUMP=1\nKDUMP_COREDIR=/ha/crash", "/ha/crash"),
        (DEBIAN, "USE_KDUMP=1\nKDUMP_COREDIR=/own", ""),
        (DEBIAN, "USE_KDUMP=1", ""),  # /var is the system's
        (DEBIAN, "USE_KDUMP=0\nKDUMP_COREDIR=/srv", ""),
        (DEBIAN, "USE_KDUMP=1\nKDUMP_COREDIR=/srv\nNFS=host:/dumps", ""),
        (RED_HAT, "#ext4 /dev/own\npath /srv/crash # here", "/srv/crash"),
        (RED_HAT, "xfs UUID=1\npath /crash", "UUID=1"),
        (RED_HAT, "xfs /dev/own\npath /srv", ""),
        (RED_HAT, "ssh a@b\npath /srv", ""),
    ],
)
def test_a_target_on_a_leased_disk_is_found(tmp_path, file, text, found):
    assert subjects(tmp_path, {**FILES, file: text}) == [found] * bool(found)


def test_another_name_of_the_device_and_a_link_to_the_directory_are_found(tmp_path):
    assert subjects(tmp_path, FILES) == []
    (tmp_path / "dev/disk/by-uuid/1").symlink_to("../../sdb")
    (tmp_path / "dumps").symlink_to("/srv/dumps")
    files = {RED_HAT: "raw /dev/sdb", DEBIAN: "USE_KDUMP=1\nKDUMP_COREDIR=/dumps"}
    assert subjects(tmp_path, files) == ["/dumps", "/dev/sdb"]


@pytest.mark.parametrize("missing", [ENABLED, note.FILE])
def test_nothing_is_found_without_kdump_or_on_a_lone_node(tmp_path, missing):
    assert subjects(tmp_path, {path: x for path, x in FILES.items() if path != missing} | {RED_HAT: "path /srv"}) == []
