# SPDX-License-Identifier: GPL-2.0-or-later
"""Directories whose filesystem is full, without root: the calls of the standard library that take room fail there.

Room is counted in files, so each file is one page long. What a program frees, it can use again, also for another file.
"""

from __future__ import annotations

import builtins
import contextlib
import errno
import io
import os
import shutil
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from enforcer.linux.files import reserve
from tools.simulation.scheduler import world

RUN, STATE, LOG = "full-run", "full-state", "full-log"
FAULTS = {RUN: "root/run", STATE: "state", LOG: "log"}  # below the place of a node
# "inodes": it lacks those, and not pages. "greedy": another program takes what stays free while the product waits.
# "spent": the product's reserve is used up.
WAYS = ("inodes", "greedy", "spent")
_MANY = 1 << 20


@dataclass(eq=False)
class _Filesystem:
    top: Path
    how: Collection[str]
    most: int = _MANY
    looked_s: float = -1.0  # when the other program has last taken what was free

    def used(self) -> int:
        if "inodes" in self.how:
            return sum(len(folders) + len(files) for _, folders, files in os.walk(self.top))
        return sum(bool(Path(place, name).lstat().st_size) for place, _, files in os.walk(self.top) for name in files)

    def let_time_pass(self) -> None:
        if self.most == _MANY or ("greedy" in self.how and self.looked_s != world.now):
            self.most, self.looked_s = min(self.most, self.used()), world.now

    def take(self, path: Any, *, needs_page: bool) -> None:
        """Raises OSError if there is no room for a new file or folder."""
        if (needs_page or "inodes" in self.how) and not os.path.lexists(path) and self.used() >= self.most:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), os.fspath(path))


_full: list[_Filesystem] = []


@contextlib.contextmanager
def full(top: Path, how: Collection[str] = ()) -> Iterator[None]:
    """Leave no room below a directory. ``how`` has words of ``WAYS``."""
    if "spent" in how:
        shutil.rmtree(top / reserve.FOLDER, ignore_errors=True)
    _full.append(filesystem := _Filesystem(top, how))
    filesystem.let_time_pass()
    yield
    _full.remove(filesystem)


def install() -> None:
    """Put the checks before the standard library. It cannot be undone."""
    for module in (io, builtins):
        vars(module)["open"] = _checked(module.open, _of_open)
    vars(os).update(
        open=_checked(os.open, _of_descriptor),
        mkdir=_checked(os.mkdir, lambda filesystem, path, *_, **__: filesystem.take(path, needs_page=False)),
        unlink=_checked(os.unlink, lambda *_, **__: None),
        replace=_checked(os.replace, lambda *_, **__: None),
        write=_appending(os.write),
        statvfs=_measuring(os.statvfs),
    )


def _below(path: Any) -> list[_Filesystem]:
    return [each for each in _full if isinstance(path, str | Path) and Path(path).is_relative_to(each.top)]


def _checked(call: Callable[..., Any], check: Callable[..., None]) -> Callable[..., Any]:
    def checked(path: Any, *args: object, **more: object) -> Any:
        for filesystem in _below(path) if _full else ():
            filesystem.let_time_pass()
            check(filesystem, path, *args, **more)
        return call(path, *args, **more)

    return checked


def _of_open(filesystem: _Filesystem, path: Any, mode: str = "r", *_: object, **__: object) -> None:
    if set(mode) & set("wxa"):
        filesystem.take(path, needs_page=True)


def _of_descriptor(filesystem: _Filesystem, path: Any, flags: int, *_: object, **__: object) -> None:
    """The product creates its drafts exclusively. Its other new files are locks and markers, which stay empty."""
    if flags & os.O_CREAT:
        filesystem.take(path, needs_page=bool(flags & os.O_EXCL))


def _appending(write: Callable[[int, bytes], int]) -> Callable[[int, bytes], int]:
    """Only the audit log is written by its descriptor, and it always needs another page."""

    def checked(descriptor: int, data: bytes) -> int:
        if _full and any("inodes" not in each.how for each in _below(Path(f"/proc/self/fd/{descriptor}").readlink())):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write(descriptor, data)

    return checked


def _measuring(statvfs: Callable[[Any], os.statvfs_result]) -> Callable[[Any], os.statvfs_result]:
    def checked(path: Any) -> os.statvfs_result:
        if not (lacks := {"inodes" in each.how for each in _below(path)}):
            return statvfs(path)
        pages, inodes = _MANY * (False not in lacks), _MANY * (True not in lacks)
        return os.statvfs_result((4096, 4096, _MANY, pages, pages, _MANY, inodes, inodes, 0, 255))

    return checked
