# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads files from an initramfs.

Format: Documentation/driver-api/early-userspace/buffer-format.rst of Linux. An image is a row of cpio archives, of
which the last may be compressed. The tools of the distributions would unpack all of it to a disk.
"""

from __future__ import annotations

import io
import os
import re
import stat
import struct
import subprocess
from pathlib import Path
from typing import IO, NamedTuple

from enforcer.linux.descriptors import memfd_create
from enforcer.linux.files import compressors
from enforcer.linux.processes import priority
from enforcer.util.errors import EnforcerError

_HEADER = re.compile(rb"07070[12][0-9A-Fa-f]{104}")
_BOOTCONFIG = b"#BOOTCONFIG\n"  # the end of settings for the kernel, which may follow the archives
_MAX_BYTES = 4 << 20  # of a wanted file
_CHUNK = 1 << 20
_NOTHING = re.compile("(?!)")


class BadImage(EnforcerError):
    """An initramfs cannot be read."""


class _Extraction(NamedTuple):
    wanted: re.Pattern[str]
    name_only: re.Pattern[str]
    files: dict[str, bytes]


def read(
    image: Path, wanted: re.Pattern[str], name_only: re.Pattern[str] = _NOTHING, *, is_unified: bool = False
) -> dict[str, bytes]:
    """Return the wanted files by their paths.

    A link counts as an empty file, as do the files that match ``name_only``.

    Raises BadImage.
    """
    found = _Extraction(wanted, name_only, {})
    try:
        with _open_initrd_section(image) if is_unified else image.open("rb") as file:
            if rest := _read_archives(file, found):
                _read_compressed(file, rest, found)
    except OSError as error:
        raise BadImage(f"{error.filename or image}: {error.strerror}") from None
    return found.files


def _open_initrd_section(image: Path) -> io.BufferedReader:
    """Copy the section .initrd of a unified kernel image, which is a PE file, into memory."""
    with image.open("rb") as file:
        head = file.read(_CHUNK)
        try:
            (at,) = struct.unpack_from("<I", head, 0x3C)
            sign, count, optional_size = struct.unpack_from("<4s2xH12xH2x", head, at)
            sections = [struct.unpack_from("<8sI8xI", head, at + 24 + optional_size + 40 * x) for x in range(count)]
        except struct.error:
            raise BadImage("its format is unknown") from None
        place = next(((start, size) for name, size, start in sections if name == b".initrd\0"), None)
        if sign != b"PE\0\0" or place is None:
            raise BadImage("it has no section .initrd")
        with open(memfd_create("initrd"), "wb") as copy:
            os.sendfile(copy.fileno(), file.fileno(), *place)
            return Path(f"/proc/self/fd/{copy.fileno()}").open("rb")


def _read_compressed(file: io.BufferedReader, start: bytes, found: _Extraction) -> None:
    compressor = compressors.identify(start)
    if compressor is None or not compressor.is_bootable:
        if _BOOTCONFIG in start + file.read(_CHUNK):
            return
        raise BadImage("its format is unknown")
    program = compressor.program
    os.lseek(file.fileno(), file.tell() - len(start), os.SEEK_SET)
    with priority.normal_priority():
        child = subprocess.Popen([program, "-dc"], stdin=file, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    with child:
        assert isinstance(child.stdout, io.BufferedReader)
        if not child.stdout.peek(1) or _read_archives(child.stdout, found):
            raise BadImage(f"{program} finds no archive in it")
    end = max(0, os.fstat(file.fileno()).st_size - len(_BOOTCONFIG))
    if child.returncode and os.pread(file.fileno(), len(_BOOTCONFIG), end) != _BOOTCONFIG:
        raise BadImage(f"{program} cannot read all of it")  # a later archive may replace any file


def _read_archives(stream: IO[bytes], found: _Extraction) -> bytes:
    """Read archives up to the end, or up to something else. Returns the first bytes of that."""
    is_whole = True
    while head := stream.read(4):
        if head == bytes(len(head)):
            continue
        head += stream.read(106)
        if not _HEADER.fullmatch(head):
            break
        mode, size, name_size = (int(head[at : at + 8], 16) for at in (14, 54, 94))
        name = _read_exactly(stream, name_size + -(110 + name_size) % 4, keep=True).partition(b"\0")[0]
        path = os.fsdecode(name).removeprefix("./").lstrip("/")
        is_wanted = not stat.S_ISDIR(mode) and bool(found.wanted.fullmatch(path))
        data = _read_exactly(stream, size + -size % 4, keep=is_wanted)[:size]
        if is_wanted or found.name_only.fullmatch(path):
            found.files[path] = data if stat.S_ISREG(mode) else b""
        is_whole = name == b"TRAILER!!!"
    if not is_whole:
        raise BadImage("it is cut short")
    return head


def _read_exactly(stream: IO[bytes], size: int, *, keep: bool) -> bytes:
    if keep and size > _MAX_BYTES:
        raise BadImage(f"it has a name or a setting of more than {_MAX_BYTES >> 20} MiB")
    data = b""
    while size:
        if not (chunk := stream.read(min(size, _CHUNK))):
            raise BadImage("it is cut short")
        data += chunk if keep else b""
        size -= len(chunk)
    return data
