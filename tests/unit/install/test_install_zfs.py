# SPDX-License-Identifier: GPL-2.0-or-later
"""An installation orders the daemon and ZFS by where the daemon's files lie."""

from __future__ import annotations

from pathlib import Path

import pytest

from enforcer.install import layout
from enforcer.install.node import InstallRoot
from enforcer.linux import mountinfo


@pytest.mark.parametrize(
    ("mounts", "wanted"),
    [
        ({"/": "zfs", "/home": "zfs"}, {layout.EARLY}),
        ({"/": "zfs", "/var/lib": "zfs"}, {layout.ON_ZFS}),
        ({"/": "ext4", "/var": "zfs", "/var/log": "ext4"}, {layout.ON_ZFS}),
        ({"/": "zfs", "/var": "ext4"}, set()),
    ],
)
def test_the_daemon_starts_before_zfs_or_after_it_and_never_both(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mounts: dict[str, str], wanted: set[str]
) -> None:
    table = "".join(f"2 1 0:9 / {target} rw - {fstype} source rw\n" for target, fstype in mounts.items())
    monkeypatch.setattr(mountinfo, "read", lambda: mountinfo.parse(table.encode()))
    monkeypatch.setattr(InstallRoot, "_run", lambda *_: None)
    root = InstallRoot(tmp_path)
    root.live = True
    earlier = {layout.EARLY: layout.early(), layout.ON_ZFS: layout.on_zfs()}
    root.put(earlier)
    root.configure(Path("/usr"))
    assert {path for path in earlier if root.at(path).exists()} == wanted
