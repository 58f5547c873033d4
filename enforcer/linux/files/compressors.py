# SPDX-License-Identifier: GPL-2.0-or-later
"""The compression formats of rotated logs and of initramfs images, with their magic numbers."""

from __future__ import annotations

import re
from typing import Final, NamedTuple


class Compressor(NamedTuple):
    """A compression format, and the program that decompresses it with ``-dc``."""

    name: str
    magic: bytes  # a regular expression
    program: str
    package: str = ""  # of Debian, with the program; empty if Python's standard library reads the format too
    is_bootable: bool = False  # the kernel accepts it for an initramfs (lib/decompress.c)


_COMPRESSORS: Final = (
    Compressor("gzip", rb"\x1f\x8b", "gzip", is_bootable=True),
    Compressor("xz", rb"\xfd7zXZ\0", "xz", is_bootable=True),
    Compressor("bzip2", rb"BZh[1-9]", "bzip2", is_bootable=True),
    Compressor("lzma", rb"\x5d\0\0", "xz", is_bootable=True),
    Compressor("zstd", rb"\x28\xb5\x2f\xfd", "zstd", "zstd", is_bootable=True),
    Compressor("pzstd", rb"[\x50-\x5f]\x2a\x4d\x18", "zstd", "zstd"),  # it begins with a skippable frame
    Compressor("lz4", rb"\x04\x22\x4d\x18", "lz4", "lz4"),
    Compressor("legacy lz4", rb"\x02\x21\x4c\x18", "lz4", "lz4", is_bootable=True),
    Compressor("lzip", rb"LZIP", "lzip", "lzip"),
    Compressor("lzop", rb"\x89LZO\0", "lzop", "lzop", is_bootable=True),
    Compressor("bzip3", rb"BZ3v1", "bzip3", "bzip3"),
    Compressor("compress", rb"\x1f\x9d", "gzip", "gzip"),
    Compressor("zip", rb"PK\x03\x04", "gzip", "gzip"),
)
BROTLI: Final = Compressor("brotli", b"", "brotli", "brotli")  # it has no magic number


def identify(head: bytes) -> Compressor | None:
    """Return the format of data that begins with ``head``, or None if it has no known magic number."""
    return next((each for each in _COMPRESSORS if re.match(each.magic, head)), None)
