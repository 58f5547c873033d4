# SPDX-License-Identifier: GPL-2.0-or-later
"""Recognises the host's own programs that change storage while it is in use."""

from __future__ import annotations

from collections.abc import Sequence

from enforcer.cluster.view import StorageTool
from enforcer.daemon.requests import callers
from enforcer.daemon.requests.request import Request

_TRUSTED_DIRS = ("/usr/sbin", "/usr/bin", "/sbin", "/bin", "/usr/lib/systemd", "/lib/systemd")
_BY_NAME = {
    "dmeventd": StorageTool.LVM,
    **dict.fromkeys(("cryptsetup", "systemd-cryptsetup"), StorageTool.CRYPTSETUP),
    **dict.fromkeys(("resize2fs", "tune2fs", "e2label", "xfs_growfs", "btrfs", "mdadm", "drbdmeta"), StorageTool.OTHER),
    **dict.fromkeys(("gfs2_grow", "gfs2_jadd", "tunefs.ocfs2"), StorageTool.OTHER),
}


def tool_of(request: Request, lvm_programs: Sequence[str] = ()) -> StorageTool | None:
    """Return the storage tool that makes the request, or None.

    A copy elsewhere, or in a container, does not count.
    """
    tid, program = request.entry.tid, request.caller.exe
    if any(callers.runs_program(tid, each) for each in lvm_programs):
        return StorageTool.LVM
    directory, _, name = program.rpartition("/")
    return (
        _BY_NAME[name]
        if name in _BY_NAME and directory in _TRUSTED_DIRS and callers.runs_program(tid, program)
        else None
    )
