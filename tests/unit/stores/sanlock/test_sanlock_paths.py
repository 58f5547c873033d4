# SPDX-License-Identifier: GPL-2.0-or-later
"""Whether a join must wait for multipath, while udev is still at work on the disk of the leases."""

import pytest

from enforcer.stores.sanlock.paths import MultipathLookup

UDEV = {"run/udev/data/b8:16": ""}
PATH = {"sys/class/block/disk/dev": "8:0\n"}
MAP = {"sys/class/block/disk/dev": "254:0\n", "sys/class/block/disk/slaves/sdb": ""}


@pytest.mark.parametrize(
    ("files", "waits"),
    [
        pytest.param(UDEV | PATH, True, id="a new path that has its link and no record"),
        pytest.param(PATH | {"run/udev/data/b8:0": "E:DM_MULTIPATH_DEVICE_PATH=1\n"}, True, id="a claimed path"),
        pytest.param(PATH | {"run/udev/data/b8:0": "E:DM_MULTIPATH_DEVICE_PATH=0\n"}, False, id="a plain disk"),
        pytest.param(UDEV | MAP, False, id="a new map"),
        pytest.param(PATH, False, id="no udev"),
        pytest.param(UDEV, False, id="a file"),
    ],
)
def test_a_join_waits_for_a_disk_that_may_be_a_path(tmp_path, files, waits):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    (link := tmp_path / "wwn-0x6001").symlink_to("disk")
    assert MultipathLookup(tmp_path).claimed_path(str(link)) == ("disk" if waits else "")
