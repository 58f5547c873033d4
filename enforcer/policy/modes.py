# SPDX-License-Identifier: GPL-2.0-or-later
"""Choose the mode of a lease: which uses may share a LUN with other nodes. No I/O.

The mode follows the use, never a rule.

Everything is exclusive but one thing: a cluster filesystem, mounted as such, whose lock manager keeps the nodes apart.
The superblock says that it is one, and the caller's options may override that: gfs2 with ``lockproto=lock_nolock`` or
another lock table, ocfs2 with ``nocluster``, are ordinary filesystems that happen to lie where a cluster has its own.
Options that nobody could read, and every other word by which locking or the heartbeat could be changed, count as that.
So what is not known to be shared is exclusive: a wrong guess causes only a refusal.

ocfs2 with the stack o2cb has a second use: mount.ocfs2 opens the device for writing to hand it to the heartbeat in the
kernel, before it mounts. That open is let through under the shared lease because of the program, for nothing else
distinguishes it from any other writer's. The path that is compared here is not enough: ``callers.runs()`` says whether
it is the host's own program. The kernel's half is ``starts_heartbeat()`` in bpf/task.h.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from enforcer.model.disks.resource import Mode, UseKind

GFS2, OCFS2 = "gfs2", "ocfs2"
TYPES = frozenset({GFS2, OCFS2})
HEARTBEAT = frozenset({"/usr/sbin/mount.ocfs2", "/sbin/mount.ocfs2"})
DLM, O2CB = "dlm", "o2cb"


@dataclass(frozen=True, slots=True)
class ClusterFs:
    """The superblock facts of a cluster filesystem. Strings come from the disk, escaped."""

    fstype: str
    stack: str  # "dlm", "o2cb", another stack's own name, or "" for a filesystem of one node
    cluster: str  # its name
    table: str = ""  # gfs2: the whole lock table, CLUSTER:NAME


def may_be_shared_use(kind: UseKind, fstype: str, program: str) -> bool:
    """Return True if the use may be a shared one, so that the superblock is worth reading."""
    return (kind is UseKind.MOUNT and fstype in TYPES) or (kind is UseKind.WRITE_OPEN and program in HEARTBEAT)


def lease_mode_of(
    kind: UseKind, fstype: str, found: ClusterFs | None, options: Mapping[bytes, bytes] | None, program: str = ""
) -> Mode:
    """Return CW for a cluster filesystem that is used as one, and EX for everything else.

    The caller has to check the cluster stack.

    ``options``: of the mount, the last of each name; None if they are not known. ``program``: path of the caller.
    """
    if found is None or not found.stack or not may_be_shared_use(kind, fstype, program):
        return Mode.EX
    if kind is UseKind.WRITE_OPEN:
        return Mode.CW if (found.fstype, found.stack) == (OCFS2, O2CB) else Mode.EX
    if found.fstype != fstype or options is None:
        return Mode.EX
    return Mode.CW if (_is_shared_gfs2 if fstype == GFS2 else _is_shared_ocfs2)(found, options) else Mode.EX


def _is_shared_gfs2(found: ClusterFs, options: Mapping[bytes, bytes]) -> bool:
    """Return True if the options keep gfs2's cluster locking.

    An option overrides the superblock: gfs2_lm_mount() and init_names(), fs/gfs2/ops_fstype.c.
    """
    return (
        options.get(b"lockproto", b"lock_dlm") == b"lock_dlm"
        and options.get(b"locktable", found.table.encode()) == found.table.encode()
        and b"hostdata" not in options
    )


def _is_shared_ocfs2(found: ClusterFs, options: Mapping[bytes, bytes]) -> bool:
    """Return True if the options keep ocfs2's cluster locking and heartbeat.

    See ocfs2_verify_heartbeat() and ocfs2_mount_local(), fs/ocfs2/super.c. mount.ocfs2 passes the kind of heartbeat.
    """
    wanted = {b"local", b"global"} if found.stack == O2CB else {b"none"}
    return b"nocluster" not in options and options.get(b"heartbeat") in wanted
