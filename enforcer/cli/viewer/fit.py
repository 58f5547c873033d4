# SPDX-License-Identifier: GPL-2.0-or-later
"""Makes texts fit the columns of a terminal. Widths are in cells: a Chinese character takes two."""

from __future__ import annotations

from collections.abc import Sequence

from rich.cells import cell_len, set_cell_size

from enforcer.util.escape import ELLIPSIS


def width_of(text: str) -> int:
    """In cells."""
    return len(text) if text.isascii() else cell_len(text)


def fitted(text: str, width: int, *, name: bool = True) -> str:
    """Exactly so wide. A path or name loses its middle, because its end tells it from others; a sentence its end."""
    has = width_of(text)
    if has <= width:
        return text + " " * (width - has)
    end = width // 2 if name else 0
    return set_cell_size(text, width - end - 1) + ELLIPSIS + set_cell_size(text[::-1], end)[::-1] if width > 0 else ""


def shared(wanted: Sequence[int], least: Sequence[int], room: int) -> list[int]:
    """Widths for columns. If there is too little room, the widest give way, but none goes below its least."""
    for most in range(min(max(wanted, default=0), room), 0, -1):
        widths = [min(each, max(most, low)) for each, low in zip(wanted, least, strict=True)]
        if sum(widths) <= room:
            return widths
    return [*map(min, wanted, least)]
