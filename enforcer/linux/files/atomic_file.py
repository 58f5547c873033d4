# SPDX-License-Identifier: GPL-2.0-or-later
"""Writes a file atomically: a reader finds the old content or the new one, never a part.

The draft is hidden and has a random name, so writers do not disturb each other. Only a kill or a reset leaves it
behind, for :func:`remove_stale_drafts`. Each write raises OSError, which names the file and not the draft. On a full
filesystem it uses the reserve of its directory, if that has one (``reserve.py``).
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path

from enforcer.linux.files import reserve

STALE_DRAFT_S = 3600  # a younger draft may belong to a writer that still runs
_DRAFTS = ".*." + "[0-9a-f]" * 16


def write(
    path: Path,
    content: str | bytes,
    *,
    mode: int | None = None,
    owner: tuple[int, int] | None = None,
    durable: bool = False,
) -> None:
    """Replace ``path``. Without ``mode`` the umask decides. A ``durable`` file survives a power cut."""

    def replace() -> None:
        with _draft(path) as draft:
            _write_draft(draft, content, mode, owner, durable=durable)
            draft.replace(path)

    reserve.call_with_reserve(path, replace)
    if durable:
        directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


def update(path: Path, content: bytes, *, mode: int) -> None:
    """Replace ``path`` durably, unless it has this content already."""
    with contextlib.suppress(OSError):
        if path.read_bytes() == content:
            return
    write(path, content, mode=mode, durable=True)


def write_with_spare(path: Path, text: str) -> OSError | None:
    """Replace a small file even if the reserve is used up, by means of a spare file.

    Only one process may write ``path``. Returns the error that the spare has made up for, if there was one.
    """
    spare = path.with_name(f".{path.name}.spare")
    try:
        write(path, text)
    except OSError as error:
        if error.errno not in reserve.FULL:
            raise
        try:
            with spare.open("r+b") as file:
                file.write(text.encode())
                file.truncate()
            spare.replace(path)
        except OSError:
            raise error from None
        return error
    finally:
        with contextlib.suppress(OSError):
            if not spare.exists():  # the file that was replaced has just freed the space
                write(spare, text)
    return None


def create(path: Path, content: str | bytes, *, mode: int | None = None) -> None:
    """Write ``path`` unless it exists. Of several writers the first one wins."""
    with _draft(path) as draft, contextlib.suppress(FileExistsError):
        _write_draft(draft, content, mode, None, durable=False)
        os.link(draft, path)


def symlink(path: Path, to: Path) -> None:
    """Replace ``path`` by a symbolic link."""
    with _draft(path) as draft:
        draft.symlink_to(to)
        draft.replace(path)


def remove_stale_drafts(directory: Path) -> None:
    """Remove the old drafts of a directory. Raises nothing."""
    with contextlib.suppress(OSError):
        for draft in directory.glob(_DRAFTS):
            if draft.lstat().st_mtime < time.time() - STALE_DRAFT_S:
                draft.unlink()


@contextlib.contextmanager
def _draft(path: Path) -> Iterator[Path]:
    draft = path.parent / f".{path.name[:32]}.{os.urandom(8).hex()}"
    try:
        yield draft
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from error
    finally:
        with contextlib.suppress(OSError):
            draft.unlink()


def _write_draft(
    draft: Path, content: str | bytes, mode: int | None, owner: tuple[int, int] | None, *, durable: bool
) -> None:
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    with open(os.open(draft, flags, 0o666 if mode is None else 0o600), "wb") as file:
        file.write(content.encode("utf-8", "surrogateescape") if isinstance(content, str) else content)
        file.flush()
        if owner is not None:
            os.fchown(file.fileno(), *owner)
        if mode is not None:  # after the owner, whose change clears the set-id bits
            os.fchmod(file.fileno(), mode)
        if durable:
            os.fsync(file.fileno())
