# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the mounts that end with a filesystem, and refuses those that the node needs."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from pathlib import Path

from enforcer.model.default_paths import AUDIT_LOG, CONTROL_SOCKET, SYSTEM_PATHS
from enforcer.model.disks.resource import DevNum
from enforcer.storage.mounts import Mount
from enforcer.umount.users.lookup import real_path
from enforcer.umount.users.subject import NamespaceMounts, UseSubject, devices_of
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import from_bytes

_KERNEL = ("/dev", "/proc", "/run", "/sys", "/tmp")
_OURS = ("/etc/enforcer", "/var/lib/enforcer", str(Path(AUDIT_LOG).parent), str(Path(CONTROL_SOCKET).parent))


def find(
    typed: str, subject: UseSubject, mounts: NamespaceMounts, root: Path = Path("/"), ours: Iterable[str] = ()
) -> tuple[Mount, ...]:
    """Return the mounts of the filesystem in this namespace.

    ``subject`` is what was typed. Raises EnforcerError.

    ``ours``: the directories that the settings name.
    """
    if subject.devices:
        on_it = frozenset(mount.dev for mount in mounts.own if subject.devices & set(devices_of(root, mount)))
    else:
        _require_mount_point(typed, mounts)
        on_it = subject.filesystems
    found = tuple(mount for mount in mounts.own if mount.dev in on_it)
    if not found:
        raise EnforcerError(f"{from_bytes(os.fsencode(typed))} is not mounted here", hint="findmnt lists what is")
    _refuse_if_needed(on_it, mounts, ours)
    return found


def with_those_below(tops: Iterable[Mount], own: Iterable[Mount]) -> tuple[Mount, ...]:
    """The mounts, and all that are mounted below them, in the order in which they can be unmounted."""
    below: dict[int, list[Mount]] = {}
    for mount in own:
        below.setdefault(mount.parent, []).append(mount)
    found: dict[int, Mount] = {}
    todo = [(mount, False) for mount in tops]
    while todo:
        mount, is_ready = todo.pop()
        if is_ready:
            found.setdefault(mount.id, mount)
        elif mount.id not in found:
            todo += [(mount, True), *((each, False) for each in below.get(mount.id, ()) if each.id != mount.id)]
    return tuple(found.values())


def _require_mount_point(typed: str, mounts: NamespaceMounts) -> None:
    path = os.fsencode(typed)
    try:
        path = real_path(path)
    except (OSError, ValueError):
        path = os.fsencode(os.path.normpath(Path.cwd() / typed))
    served = ":" in typed and any(mount.source == os.fsencode(typed) for mount in mounts.own)
    if not served and all(mount.target != path for mount in mounts.own):
        on = mounts.by_text(path)
        lies = f"; it lies on {on.shown_target}" if on else ""
        raise EnforcerError(f"{from_bytes(path)} is not a mount point{lies}", hint="name the mount point or the device")


def _refuse_if_needed(filesystems: frozenset[DevNum], mounts: NamespaceMounts, ours: Iterable[str]) -> None:
    """Raise EnforcerError if the node, or this program, needs one of the filesystems."""
    program = (sys.executable, sys.prefix, __file__)
    for path in (*SYSTEM_PATHS, *_KERNEL, *_OURS, *ours, *program):
        if mounts.locate(os.fsencode(path))[0] in filesystems:
            raise EnforcerError(
                f"this filesystem holds {path}, and the node needs that",
                hint="for a bind mount of one of its directories, use umount",
            )
