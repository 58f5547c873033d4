# SPDX-License-Identifier: GPL-2.0-or-later
"""Read a file's lines backwards, so that the latest records of a long log are cheap to get."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import BinaryIO, Final

from enforcer.audit.log_file import MAX_LINE_BYTES

_FIRST_BLOCK_BYTES: Final = 16 * 1024  # holds about ten records
_MAX_BLOCK_BYTES: Final = 1024 * 1024


def lines_backwards(
    file: BinaryIO, begin: int, end: int, may_match: Callable[[bytes], bool]
) -> Iterator[tuple[int, bytes]]:
    """Yield the lines between two offsets, last first, each with its offset.

    ``begin`` is the start of a line. ``may_match`` is tried on whole blocks first, because most blocks lack a rare
    word.
    """
    for offset, block in blocks_backwards(file, begin, end):
        yield from _block_lines(block, offset, may_match)


def blocks_backwards(file: BinaryIO, begin: int, end: int) -> Iterator[tuple[int, bytes]]:
    """Yield blocks of whole lines between two offsets, last first, each with its offset."""
    rest = b""  # the end of a line whose beginning has not been read yet
    step = _FIRST_BLOCK_BYTES
    while end > begin:
        size = min(step, end - begin)
        end -= size
        file.seek(end)
        text = file.read(size)
        step = min(2 * step, _MAX_BLOCK_BYTES)
        whole = text.find(b"\n") + 1 if end > begin else 0  # where the first whole line begins
        if end > begin and not whole:
            if len(rest) <= MAX_LINE_BYTES:  # what is longer is damage, and need not be kept
                rest = text + rest
            continue
        yield end + whole, text[whole:] + rest
        rest = text[:whole]


def _block_lines(block: bytes, offset: int, may_match: Callable[[bytes], bool]) -> Iterator[tuple[int, bytes]]:
    if not may_match(block):
        return
    stop = len(block)
    while stop > 0:
        start = block.rfind(b"\n", 0, stop - 1) + 1
        line = block[start:stop]
        if len(line) <= MAX_LINE_BYTES and may_match(line):
            yield offset + start, line
        stop = start
