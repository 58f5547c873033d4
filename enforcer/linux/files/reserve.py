# SPDX-License-Identifier: GPL-2.0-or-later
"""Space set aside in a directory, so that its small files can be written on a full filesystem.

The reserve is a hidden folder of spare files, each of which holds an inode and a page. A write that finds no space
removes spares until it succeeds, and then puts back as many as fit. Replacing a file frees the space of the old one, so
only new or larger files use the reserve up. It serves the directory and its folders, and all processes share it.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

FOLDER = ".reserve"
SPARES, SPARE_BYTES = 64, 4096
FULL = (errno.ENOSPC, errno.EDQUOT)
_T = TypeVar("_T")


def fill(directory: Path) -> None:
    """Create the spares that are missing. Raises OSError."""
    folder = directory / FOLDER
    folder.mkdir(mode=0o700, exist_ok=True)
    for spare in {folder / str(number) for number in range(SPARES)}.difference(folder.iterdir()):
        _create_spare(spare)


def call_with_reserve(path: Path, create: Callable[[], _T]) -> _T:
    """Call ``create``, which writes ``path``, and free spares until it has enough space.

    Raises OSError.
    """
    removed: list[Path] = []
    try:
        while True:
            try:
                return create()
            except OSError as error:
                if error.errno not in FULL or (spare := _remove_spare(path)) is None:
                    raise
                removed.append(spare)
    finally:
        with contextlib.suppress(OSError):  # at once, before the program that fills the filesystem gets the space
            for spare in removed:
                _create_spare(spare)


def make_folder(path: Path) -> None:
    """Create a folder unless it exists. Raises OSError."""
    call_with_reserve(path, lambda: path.mkdir(exist_ok=True))


def touch(path: Path) -> None:
    """Create an empty file that everybody may read, unless it exists. Raises OSError."""
    call_with_reserve(path, lambda: path.touch(0o644))


def _remove_spare(path: Path) -> Path | None:
    """Remove a spare of the reserve that serves this path. Returns None if none is left."""
    for folder in (path.parent / FOLDER, path.parent.parent / FOLDER):
        with contextlib.suppress(OSError):
            found = folder.lstat()
            if stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid():  # any user can make one in /tmp
                for spare in folder.iterdir():
                    with contextlib.suppress(FileNotFoundError):  # another process was faster
                        spare.unlink()
                        return spare
    return None


def _create_spare(spare: Path) -> None:
    try:
        with spare.open("xb") as file:
            file.write(bytes(SPARE_BYTES))
    except FileExistsError:
        pass
    except OSError:
        spare.unlink(missing_ok=True)  # an empty one would pass for a whole one
        raise
