# SPDX-License-Identifier: GPL-2.0-or-later
"""Cells, plain tables, and the view of ``explain``.

All text goes through ``cell``: escaped, and never taken for markup.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import takewhile

from rich.table import Table
from rich.text import Text

from enforcer.cli.views.record_text import Explanation
from enforcer.frontend import advice
from enforcer.util.escape import PATH_LIMIT, for_terminal

STYLES = {"permit": "green", "refuse": "bold red", "would-refuse": "yellow"}


def cell(value: object, style: str = "", limit: int = PATH_LIMIT) -> Text:
    """Return an escaped text that cannot act on the terminal."""
    return Text(for_terminal(str(value), limit), style=style, overflow="fold")


def explanation(found: Explanation, effect: str) -> list[Table | Text]:
    """Render the view of ``explain``: a headline, labelled lines, and the commands to type."""
    grid = Table.grid(padding=(0, 2, 0, 0))
    grid.add_column(style="dim", no_wrap=True)
    grid.add_column(overflow="fold")
    for label, message in found.rows:
        grid.add_row(Text("  " + label), cell(message))
    inside = [*takewhile(lambda step: not advice.offers_confirm(step), found.next_steps)]  # a table would fold it
    for index, step in enumerate(inside):
        grid.add_row(Text("" if index else "  next", style="bold"), cell(step, "bold"))
    width = 4 + max(len(label) for label in ("next", *(label for label, _ in found.rows)))
    below = [cell(" " * width + step, "bold") for step in found.next_steps[len(inside) :]]
    return [cell(found.headline, STYLES.get(effect, "bold")), grid, *below]


def plain_table(header: Sequence[str], rows: Iterable[Sequence[object]], styles: Mapping[str, str]) -> Table:
    """Make a plain table. A cell whose whole text is a key of ``styles`` gets that style."""
    table = _table(*header)
    for row in rows:
        table.add_row(*(cell(value, styles.get(str(value), "")) for value in row))
    return table


def _table(*header: str) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="bold")
    for name in header:
        table.add_column(name, overflow="fold")
    return table


def plain_text(value: object) -> str:
    """Format a value of the daemon's answer; "?" if it is missing."""
    if isinstance(value, float):
        return f"{value:.1f}"
    if isinstance(value, dict):
        return ", ".join(f"{for_terminal(str(k))} {for_terminal(str(v))}" for k, v in value.items())
    return for_terminal(str(value)) if value is not None else "?"
