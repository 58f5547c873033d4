# SPDX-License-Identifier: GPL-2.0-or-later
"""The lines of a file from its end, so that the latest records of a long log cost no more than those of a short one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import BinaryIO, Final

from enforcer.audit.log_file import MOST_LINE

_FIRST: Final = 16 * 1024  # holds about ten records
_MOST: Final = 1024 * 1024


def lines_backwards(
    file: BinaryIO, begin: int, end: int, may_hold: Callable[[bytes], bool]
) -> Iterator[tuple[int, bytes]]:
    """Each line between two places, the last one first, with the place where it begins.

    ``begin`` is where a line begins. ``may_hold`` is asked of whole blocks first: in most of them, a rare word is not.
    """
    for place, block in blocks_backwards(file, begin, end):
        yield from _lines_of(block, place, may_hold)


def blocks_backwards(file: BinaryIO, begin: int, end: int) -> Iterator[tuple[int, bytes]]:
    """Blocks of whole lines between two places, the last one first, with the place where each begins."""
    rest = b""  # the end of a line whose beginning has not been read yet
    step = _FIRST
    while end > begin:
        size = min(step, end - begin)
        end -= size
        file.seek(end)
        text = file.read(size)
        step = min(2 * step, _MOST)
        whole = text.find(b"\n") + 1 if end > begin else 0  # where the first whole line begins
        if end > begin and not whole:
            if len(rest) <= MOST_LINE:  # what is longer is damage, and need not be kept
                rest = text + rest
            continue
        yield end + whole, text[whole:] + rest
        rest = text[:whole]


def _lines_of(block: bytes, place: int, may_hold: Callable[[bytes], bool]) -> Iterator[tuple[int, bytes]]:
    if not may_hold(block):
        return
    stop = len(block)
    while stop > 0:
        start = block.rfind(b"\n", 0, stop - 1) + 1
        line = block[start:stop]
        if len(line) <= MOST_LINE and may_hold(line):
            yield place + start, line
        stop = start
