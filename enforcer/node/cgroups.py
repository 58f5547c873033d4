# SPDX-License-Identifier: GPL-2.0-or-later
"""The control group of a command that runs under a lease, which lets all its processes be killed.

The proof of their end is that the group could be removed. The kernel removes no group with a live process in it, and no
process enters one that is gone: one that was stopped on its way into it fails. Writing to ``cgroup.kill`` kills the
group and those below it, including children that are just being forked (Documentation/admin-guide/cgroup-v2.rst, since
Linux 5.14).

The group lies in that of the process which asked for it. So the limits of its service hold for the command, too, and
stopping that service stops both.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from pathlib import Path

from enforcer.linux import mountinfo
from enforcer.linux.descriptors import pidfd_open, pidfd_send_signal
from enforcer.linux.presence import exists
from enforcer.linux.processes import process
from enforcer.util.errors import EnforcerError, PermissionRefused

PREFIX = "enforcer-lease-"
POLL_S = 0.005
LOST = "user.enforcer.lost"  # an extended attribute of the group; cgroup2 has those since Linux 5.7


def create_group(pid: int) -> Path:
    """Make an empty group for the command that the process ``pid`` wants to start. Raises EnforcerError."""
    try:
        inside = process.cgroup(pid)
        if not inside:
            raise FileNotFoundError("the caller is in no group of cgroup2")
        parent = _hierarchy() / os.fsdecode(inside).strip("/")
        group = parent / f"{PREFIX}{pid}-{os.urandom(4).hex()}"
        group.mkdir()
    except OSError as error:
        hint = "mount | grep cgroup2; does the caller run in a container?"
        raise EnforcerError(f"cannot create a control group for the command: {error}", hint=hint) from None
    return group


def _hierarchy() -> Path:
    """Find the mount point of cgroup2. Raises OSError."""
    for mount in mountinfo.read():
        if mount.fstype == b"cgroup2" and mount.root == b"/":
            return Path(os.fsdecode(mount.target))
    raise FileNotFoundError("cgroup2 is not mounted")


def _own_group() -> Path:
    """Find the group of the calling process, as its namespaces show it. Raises OSError."""
    return _hierarchy() / os.fsdecode(process.cgroup(os.getpid())).strip("/")


def check_writable() -> None:
    """Raise PermissionRefused if a sandbox would keep the calling process from a group below its own."""
    try:
        read_only = os.statvfs(_own_group()).f_flag & os.ST_RDONLY
    except OSError:
        return  # the path that the daemon names may work all the same
    if read_only:
        raise PermissionRefused(
            "the control groups are read-only here, so the command cannot enter its own",
            hint="in a unit, set ProtectControlGroups=no, and take /sys out of ReadOnlyPaths=",
        )


def as_seen_here(group: Path) -> Path:
    """Find a group that was made for the calling process.

    In a cgroup namespace, it has another path than outside.
    """
    with contextlib.suppress(OSError):
        if (found := _own_group() / group.name).is_dir():
            return found
    return group


def enter(group: Path) -> None:
    """Put the calling process into the group. Raises OSError if the group is gone."""
    (group / "cgroup.procs").write_text("0")


def terminate(group: Path) -> None:
    """Send SIGTERM to every process of the group, and SIGCONT, so that a stopped one receives it."""
    for pid in _processes(group):
        with contextlib.suppress(OSError):  # it has ended
            descriptor = pidfd_open(pid)
            try:
                if pid in _processes(group):  # or the number is another process's by now
                    pidfd_send_signal(descriptor, signal.SIGTERM)
                    pidfd_send_signal(descriptor, signal.SIGCONT)
            finally:
                os.close(descriptor)


def _processes(group: Path) -> list[int]:
    found: list[int] = []
    for each in _tree(group):
        with contextlib.suppress(OSError):
            found += map(int, (each / "cgroup.procs").read_text().split())
    return found


def kill(group: Path) -> None:
    """Send SIGKILL to the group and all below it. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        (group / "cgroup.kill").write_text("1")


def mark_lost(group: Path) -> None:
    """Mark the group, so that its owner learns why the command is about to be killed."""
    with contextlib.suppress(OSError):  # the kill must follow in any case
        os.setxattr(group, LOST, b"1")


def is_lost(group: Path) -> bool:
    """Return True if the group is marked as lost, or gone."""
    try:
        return LOST in os.listxattr(group)
    except OSError:
        return not exists(group)


def is_empty(group: Path) -> bool:
    """Return True if no process lives in the group or below it. Some may still enter."""
    try:
        return "populated 1" not in (group / "cgroup.events").read_text()
    except OSError:
        return True  # it is gone


def remove(group: Path) -> bool:
    """Try to remove the group. Return True if it is gone: then nothing of it runs, or ever will."""
    if not is_empty(group):
        return False  # and what is empty below it may still be wanted
    for each in _tree(group):
        try:
            each.rmdir()
        except FileNotFoundError:
            continue
        except OSError:  # EBUSY: somebody lives in it
            return False
    return True


def _tree(group: Path) -> list[Path]:
    """List the group and all below it, the lowest first."""
    return [Path(directory) for directory, _, _ in os.walk(group, topdown=False)] or [group]


def kill_until_gone(group: Path, until_s: float) -> bool:
    """Kill repeatedly until the group is gone; False if it is not by ``until_s`` (monotonic clock)."""
    while True:
        with contextlib.suppress(OSError):
            kill(group)
        if remove(group):
            return True
        if time.monotonic() >= until_s:
            return False
        time.sleep(POLL_S)
