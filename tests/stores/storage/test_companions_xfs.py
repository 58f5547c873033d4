# SPDX-License-Identifier: GPL-2.0-or-later
"""XFS: its log and its realtime device."""

from __future__ import annotations

from pathlib import Path

from companion_disks import NONE, A, B, C, Disks

from enforcer.storage.filesystems.companions import Companions


def test_xfs_with_an_external_log(xfs_pair: tuple[Path, Path]) -> None:
    disks = Disks().image(A, xfs_pair[0]).image(B, xfs_pair[1])
    paths = {b"/dev/log": B, b"/dev/rt": C, b"/dev/me": A}
    assert disks.look("xfs") == Companions((), "8:0 has an external log and needs logdev=")
    assert disks.look("xfs", b"noatime,logdev=/dev/log", paths=paths) == Companions((B,))
    assert disks.look("xfs", b"rtdev=/dev/rt,logdev=/dev/log", paths=paths) == Companions((B, C))
    assert disks.look("xfs", b"logdev=/dev/rt,logdev=/dev/log", paths=paths) == Companions((B,))
    assert disks.look("xfs", b"logdev=/dev/me", paths=paths).devices == ()
    assert disks.look("xfs", b"logdev=").problem == "logdev= of 8:0 is not a visible block device: "
    assert disks.look("xfs", b"rtdev=/dev/rt", paths=paths).problem == "8:0 has an external log and needs logdev="


def test_xfs_with_an_internal_log(xfs_single: Path) -> None:
    disks = Disks().image(A, xfs_single)
    assert disks.look("xfs") == NONE
    assert disks.look("xfs", b"rtdev=/rt", paths={b"/rt": C}) == Companions((C,))
