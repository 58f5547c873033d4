# SPDX-License-Identifier: GPL-2.0-or-later
"""Fit texts into the columns of a terminal. Widths are in cells: a Chinese character takes two."""

from __future__ import annotations

from collections.abc import Sequence

from rich.cells import cell_len, set_cell_size

from enforcer.util.escape import ELLIPSIS


def width_of(text: str) -> int:
    """Return the width of a text in cells."""
    return len(text) if text.isascii() else cell_len(text)


def fitted(text: str, width: int, *, name: bool = True) -> str:
    """Pad or shorten a text to exactly this width.

    A path or name loses its middle, because its end distinguishes it. A sentence loses its end.
    """
    has = width_of(text)
    if has <= width:
        return text + " " * (width - has)
    end = width // 2 if name else 0
    return set_cell_size(text, width - end - 1) + ELLIPSIS + set_cell_size(text[::-1], end)[::-1] if width > 0 else ""


def share_widths(wanted: Sequence[int], minimums: Sequence[int], space: int) -> list[int]:
    """Divide the space among columns.

    If there is too little, the widest shrink, but none goes below its minimum.
    """
    for limit in range(min(max(wanted, default=0), space), 0, -1):
        widths = [min(each, max(limit, low)) for each, low in zip(wanted, minimums, strict=True)]
        if sum(widths) <= space:
            return widths
    return [*map(min, wanted, minimums)]
