# SPDX-License-Identifier: GPL-2.0-or-later
"""Sets and clears the immutable flag of empty mount points, so that no service writes below a line that waits.

A directory is listed in ``RECORD`` before it gets the flag, so it is found after a crash. It also gets the attribute
``_MARK``. That distinguishes our flag from an administrator's, also for another node: a mount point may lie on a shared
disk.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import json
import os
import shutil
import struct
from collections.abc import Collection, Iterator
from pathlib import Path, PurePath
from typing import NamedTuple

from enforcer.boot.generator.mount_points import WAITING
from enforcer.linux import mountinfo
from enforcer.linux.files import atomic_file, file_lock

RECORD = "var/lib/enforcer/sealed.json"
_MARK = "trusted.enforcer.sealed"
_GET_FLAGS, _SET_FLAGS, _IMMUTABLE = 0x80086601, 0x40086602, 0x10  # ioctl_iflags(2)
_OPEN_TREE, _AT_FDCWD, _CLONE, _NO_AUTOMOUNT = 428, -100, 1, 0x800
_LOCK_S = 30.0


class SealPlace(NamedTuple):
    """A directory of the filesystem that is mounted at ``base``. Later mounts may hide it."""

    base: str
    path: str


def parents(path: str) -> Iterator[str]:
    """Yield the directories above an absolute path, the nearest first. pathlib is too slow for each line of fstab."""
    while path != (above := os.path.dirname(path)):  # noqa: PTH120, for speed
        yield (path := above)


class Seals:
    """The flags of one node, for use while it is ``locked``. Methods raise OSError."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._types = {"/": b""}
        top = root.resolve()
        with contextlib.suppress(FileNotFoundError):  # a chroot may lack /proc
            for mount in mountinfo.read():
                if (target := Path(os.fsdecode(mount.target))).is_relative_to(top):
                    self._types[str("/" / target.relative_to(top))] = mount.fstype

    def is_mounted(self, path: str) -> bool:
        """Return True if a filesystem is mounted at a path.

        An automount alone does not count.
        """
        return self._types.get(path, b"autofs") != b"autofs"

    def place(self, path: str) -> SealPlace:
        """Find the directory that a mount at this path would hide, or hides."""
        return SealPlace(next((top for top in parents(path) if top in self._types), "/"), path)

    def keep_only(self, wanted: Collection[SealPlace], missing: Collection[SealPlace] = ()) -> list[str]:
        """Seal these directories, and clear all others. Those of ``missing`` are made first. Returns what has failed.

        Each is sealed only once, so a flag that an administrator has cleared stays off.
        """
        recorded, errors = self._recorded(), list[str]()
        kept = {*recorded}
        for place in sorted(recorded.difference(wanted)):
            if error_text := self.clear(place):
                errors.append(error_text)
            else:
                kept.remove(place)
        new = sorted(place for place in wanted if place not in recorded and self.is_mounted(place.base))
        if kept.union(new) != recorded:
            self._record(kept.union(new))
        for place in new:
            try:
                with self._opened(place, make=place in missing) as directory:
                    _seal(directory)
            except OSError as error:
                if place in missing or error.errno not in (errno.ENOENT, errno.ENOTDIR):
                    errors.append(f"services can write into {place.path} until it is mounted: {error.strerror}")
        return errors

    def clear(self, place: SealPlace) -> str:
        """Clear the flag if it is ours.

        Returns why it stays, or "".
        """
        if not self.is_mounted(place.base):
            return f"{place.path} may keep the immutable flag, because {place.base} is not mounted"
        try:
            with self._opened(place, make=False) as directory:
                _unseal(directory)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENOTDIR):
                return f"{place.path} keeps the immutable flag: {error.strerror}"
        return ""

    @contextlib.contextmanager
    def _opened(self, place: SealPlace, *, make: bool) -> Iterator[int]:
        """Open a directory in a copy of its mount that has no mounts on it. So no mounted filesystem gets the flag."""
        with contextlib.ExitStack() as stack:
            directory = _clone(self._root / place.base.lstrip("/"))
            stack.callback(os.close, directory)
            for name in PurePath(place.path).relative_to(place.base).parts:
                if make:
                    with contextlib.suppress(FileExistsError):
                        os.mkdir(name, 0o755, dir_fd=directory)
                directory = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=directory)
                stack.callback(os.close, directory)
            yield directory

    def _recorded(self) -> set[SealPlace]:
        try:
            listed = json.loads((self._root / RECORD).read_bytes())["directories"]
            return {SealPlace(base, path) for base, path in listed if PurePath(path).is_relative_to(base)}
        except (FileNotFoundError, ValueError, LookupError, TypeError):
            return set()

    def _record(self, places: Collection[SealPlace]) -> None:
        if places:
            text = json.dumps({"schema": 1, "directories": sorted(places)})
            atomic_file.write(self._root / RECORD, text, durable=True)
        else:
            (self._root / RECORD).unlink()


@contextlib.contextmanager
def locked(root: Path) -> Iterator[Seals]:
    """Keep other processes from the flags, and from the list of waiting lines. Raises OSError."""
    (root / WAITING).parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    with file_lock.locked((root / WAITING).with_suffix(".lock"), _LOCK_S):
        yield Seals(root)


def clear_all(root: Path) -> list[str]:
    """Clear each flag that we have set, and forget which lines wait. Returns what has failed. Raises nothing."""
    try:
        if not (root / RECORD).exists() and not (root / WAITING).exists():
            return []
        with locked(root) as seals:
            shutil.rmtree(root / WAITING, ignore_errors=True)
            return seals.keep_only(())
    except OSError as error:
        return [f"the directories in /{RECORD} may keep the immutable flag: {error}"]


def _clone(mount: Path) -> int:
    """Call open_tree(2)."""
    flags = _CLONE | _NO_AUTOMOUNT | os.O_CLOEXEC
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(_OPEN_TREE, _AT_FDCWD, os.fsencode(mount), flags)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def _flags(directory: int) -> int:
    return int(struct.unpack_from("I", fcntl.ioctl(directory, _GET_FLAGS, bytes(8)))[0])


def _seal(directory: int) -> None:
    flags = _flags(directory)
    if not flags & _IMMUTABLE:
        os.setxattr(directory, _MARK, b"")
        os.fsync(directory)
        fcntl.ioctl(directory, _SET_FLAGS, struct.pack("I4x", flags | _IMMUTABLE))


def _unseal(directory: int) -> None:
    try:
        os.getxattr(directory, _MARK)
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.EOPNOTSUPP):
            return
        raise
    if (flags := _flags(directory)) & _IMMUTABLE:
        fcntl.ioctl(directory, _SET_FLAGS, struct.pack("I4x", flags & ~_IMMUTABLE))
    os.removexattr(directory, _MARK)
    os.fsync(directory)  # before the record forgets it
