# SPDX-License-Identifier: GPL-2.0-or-later
"""Recognises the host's own programs that change storage while it is in use."""

from __future__ import annotations

from collections.abc import Sequence

from enforcer.cluster.view import Tool
from enforcer.daemon.requests import callers
from enforcer.daemon.requests.request import Request

_PLACES = ("/usr/sbin", "/usr/bin", "/sbin", "/bin", "/usr/lib/systemd", "/lib/systemd")
_BY_NAME = {
    "dmeventd": Tool.LVM,
    **dict.fromkeys(("cryptsetup", "systemd-cryptsetup"), Tool.CRYPTSETUP),
    **dict.fromkeys(("resize2fs", "tune2fs", "e2label", "xfs_growfs", "btrfs", "mdadm", "drbdmeta"), Tool.OTHER),
    **dict.fromkeys(("gfs2_grow", "gfs2_jadd", "tunefs.ocfs2"), Tool.OTHER),
}


def tool_of(request: Request, lvm_programs: Sequence[str] = ()) -> Tool | None:
    """Tell which of them asks. A copy elsewhere, or in a container, is none."""
    tid, program = request.entry.tid, request.caller.exe
    if any(callers.runs(tid, each) for each in lvm_programs):
        return Tool.LVM
    place, _, name = program.rpartition("/")
    return _BY_NAME[name] if name in _BY_NAME and place in _PLACES and callers.runs(tid, program) else None
