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


class ColumnWidths:
    """The widths of a table's columns, while its names are shortened one column after the other."""

    def __init__(self, wanted: Sequence[int], minimums: Sequence[int], space: int) -> None:
        self._wanted, self._minimums, self._space = [*wanted], [*minimums], space
        self.widths = share_widths(wanted, minimums, space)

    def settle(self, at: int, width: int) -> None:
        """Give a column the width that its names need. The others get what it frees, or give what it lacks."""
        self._minimums[at] = width
        if width != self.widths[at]:
            self._wanted[at] = width
            self.widths = share_widths(self._wanted, self._minimums, self._space)
