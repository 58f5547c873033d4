# SPDX-License-Identifier: GPL-2.0-or-later
"""Small, careful readers of sysfs attributes.

An attribute can be missing, vanish while it is read, answer EIO, hold bytes that are no text, or hold a
newline in the middle of a serial number that a device reported about itself. The difference that matters to
identity is *missing* (the device has none; ``None``) against *unreadable* (it may have one that we failed to
learn; ``Unreadable``): falling from the second to a weaker name would give one LUN two names on two nodes,
and that is a double mount. So only the errors which mean "not there" are taken for missing.

The readers take a path as text too. Joining a ``Path`` takes longer than reading the attribute, and callers wait.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path

from enforcer.model.disks.resource import DevNum
from enforcer.util.errors import EnforcerError

#: Largest attribute that is read, in bytes. Text attributes end at one page, binary ones (VPD) at 64 KiB.
LIMIT = 1 << 16

_MISSING_ERRNOS = frozenset(
    {errno.ENOENT, errno.ENOTDIR, errno.ENODEV, errno.ENXIO, errno.ELOOP, errno.EOPNOTSUPP, errno.ENODATA}
)
_as_path = lru_cache(maxsize=1024)(Path)
_PADDING = b" \t\r\n\v\f\0"
_UNPRINTABLE = re.compile(rb"[^ -$&-~]")  # and the percent sign


class Unreadable(EnforcerError):
    """An attribute exists but could not be read. What depends on it stays unresolved."""


class NoAnswerYet(Unreadable):
    """A disk or a filesystem has not answered yet. A request may wait, and try again."""


def read_bytes(path: Path | str, limit: int = LIMIT) -> bytes | None:
    """Read the whole attribute, or return None if it does not exist.

    Raises Unreadable on any other error and if it is longer than ``limit`` bytes.
    """
    return _read(path, limit, in_pieces=True)


def _read(path: Path | str, limit: int, *, in_pieces: bool) -> bytes | None:
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOCTTY)
        try:
            data = os.read(fd, limit + 1)
            while in_pieces and (chunk := os.read(fd, limit + 1 - len(data))):
                data += chunk
        finally:
            os.close(fd)
    except OSError as error:
        if error.errno in _MISSING_ERRNOS:
            return None
        raise Unreadable(f"cannot read {escape(os.fsencode(path))}: {os.strerror(error.errno or 0)}") from error
    if len(data) > limit:
        raise Unreadable(f"{escape(os.fsencode(path))} is longer than {limit} bytes")
    return data


def escape(data: bytes) -> str:
    """Convert bytes to printable ASCII.

    Other bytes, and the percent sign itself, become ``%XX``. Spaces stay.
    """
    return _UNPRINTABLE.sub(_percent, data).decode()


def _percent(found: re.Match[bytes]) -> bytes:
    return b"%%%02X" % found[0][0]


def exists(path: Path | str) -> bool:
    """Return True if an attribute or a directory exists. Raises Unreadable."""
    try:
        os.stat(path)  # noqa: PTH116, a Path takes longer than the call
    except OSError as error:
        if error.errno in _MISSING_ERRNOS:
            return False
        raise Unreadable(f"cannot find {escape(os.fsencode(path))}: {os.strerror(error.errno or 0)}") from error
    return True


def clean_text(data: bytes) -> str:
    """Strip blanks, newlines and NULs from both ends of an attribute, and escape the rest."""
    return _UNPRINTABLE.sub(_percent, data.strip(_PADDING)).decode()


def read_text(path: Path | str) -> str | None:
    """Read an attribute as printable ASCII without padding; None if it does not exist.

    Raises Unreadable.
    """
    data = _read(path, LIMIT, in_pieces=False)  # one read gives all of a text: Documentation/filesystems/sysfs.rst
    return None if data is None else _UNPRINTABLE.sub(_percent, data.strip(_PADDING)).decode()


def read_int(path: Path | str) -> int | None:
    """Read a decimal attribute; None if it does not exist. Raises Unreadable if it is no number."""
    text = read_text(path)
    if text is None:
        return None
    try:
        return int(text)
    except ValueError as error:
        raise Unreadable(f"{escape(os.fsencode(path))} is not a number: {text[:40]!r}") from error


def read_dev(directory: Path | str) -> DevNum | None:
    """Read the ``dev`` file of a device's directory; None if it is gone. Raises Unreadable."""
    text = read_text(f"{directory}/dev")
    if text is None:
        return None
    try:
        return DevNum.parse(text)
    except ValueError as error:
        raise Unreadable(f"{escape(os.fsencode(directory))}/dev is no device number: {text[:40]!r}") from error


def read_uevent(directory: Path | str) -> Mapping[str, str]:
    """Read the ``uevent`` file as escaped values by key; empty without one. Raises Unreadable.

    Lines without "=" are skipped. A key that comes twice keeps its first value, so that no value with a newline in it
    can replace DEVNAME.
    """
    found: dict[str, str] = {}
    for line in map(escape, (read_bytes(f"{directory}/uevent") or b"").split(b"\n")):
        key, equals, value = line.partition("=")
        if equals:
            found.setdefault(key, value)
    return found


def children(directory: Path | str) -> tuple[str, ...]:
    """List the sorted names in a directory such as ``slaves``; none if it is missing.

    Raises Unreadable.
    """
    try:
        return tuple(sorted(os.listdir(directory)))  # noqa: PTH208, a Path takes longer than the call
    except OSError as error:
        if error.errno in _MISSING_ERRNOS:
            return ()
        raise Unreadable(f"cannot list {escape(os.fsencode(directory))}: {os.strerror(error.errno or 0)}") from error


def device_dir(root: Path, dev: DevNum) -> Path | None:
    """Return the real directory of a device below ``root``/sys/devices; None if there is none."""
    directory = _follow(link_of(root, dev))
    return None if directory is None else _as_path(directory)


def link_of(root: Path, dev: DevNum) -> str:
    """Return the path of the link by which sysfs finds a device by its number."""
    return f"{str(root).rstrip('/')}/sys/dev/block/{dev.major}:{dev.minor}"


def real_path(path: Path | str) -> str:
    """Resolve the links in a path, or return it unchanged if it leads nowhere. Raises Unreadable."""
    return _follow(path) or str(path)


def _follow(link: Path | str) -> str | None:
    try:
        fd = os.open(link, os.O_PATH | os.O_CLOEXEC)  # realpath would make a system call for each part of the path
        try:
            target = os.readlink(f"/proc/self/fd/{fd}")  # noqa: PTH115, a Path takes longer than the call
        finally:
            os.close(fd)
    except OSError as error:
        if error.errno in _MISSING_ERRNOS:
            return None
        raise Unreadable(f"cannot follow {escape(os.fsencode(link))}: {os.strerror(error.errno or 0)}") from error
    return None if target.endswith(" (deleted)") else target  # d_path, fs/d_path.c


def all_devices(root: Path) -> tuple[DevNum, ...]:
    """List every current block device, partitions too, in order of number. Raises Unreadable."""
    found = []
    for name in children(root / "sys/dev/block"):
        try:
            found.append(DevNum.parse(name))
        except ValueError:
            continue
    return tuple(sorted(found))


def linked_devices(directory: Path, *, allow_gone: bool = False) -> tuple[tuple[str, DevNum], ...]:
    """Return the name and number of each device linked in ``slaves`` or ``holders``.

    Raises Unreadable if one of them has no number any more, because it went away during the read. With ``allow_gone``,
    one that is still there is enough: a multipath map keeps the link of a path that is gone until its table is loaded
    again.
    """
    found: list[tuple[str, DevNum]] = []
    gone = ""
    for name in children(directory):
        dev = read_dev(f"{directory}/{name}")
        if dev is None:
            gone = name
        else:
            found.append((name, dev))
    if gone and not (allow_gone and found):
        raise Unreadable(f"{escape(os.fsencode(gone))} in {directory.parent.name}/{directory.name} went away")
    return tuple(found)


def generation(root: Path, dev: DevNum) -> tuple[str, str] | None:
    """Return a value that changes when a device number is reused; None if the number is free.

    The sysfs path, and the disk's sequence number (``diskseq``, block/genhd.c, since Linux 5.15), which is never used
    twice in a boot. Without ``diskseq`` the path alone must do. Raises Unreadable.
    """
    directory = _follow(link_of(root, dev))
    if directory is None:
        return None
    number = read_text(f"{directory}/diskseq")
    if number is None and exists(f"{directory}/partition"):
        number = read_text(f"{directory}/../diskseq")
    return directory, number or ""
