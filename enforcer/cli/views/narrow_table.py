# SPDX-License-Identifier: GPL-2.0-or-later
"""Tables for ``who`` that fit the terminal, and break lines only at blanks.

So every name can be copied.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate

from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.segment import Segment
from rich.text import Text

from enforcer.frontend.advice import offers_confirm
from enforcer.frontend.output import Output

GAP = 2
_INDENT = 4
_MIN_WRAP_WIDTH = 24  # columns that make it worthwhile to wrap a sentence beside its row


class NarrowTable:
    """A table whose last columns move below their rows, each with its label, if the width is too small.

    With ``sentences``, the last column is wrapped in its place as long as its words fit there.
    """

    def __init__(self, header: Sequence[str], rows: Iterable[Sequence[Text]], *, sentences: bool = False) -> None:
        self._header = header
        self._rows = [[Text(label, style="bold") for label in header], *rows]
        self._sentences = sentences

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        return segments(self._lines(options.max_width), console)

    def _lines(self, width: int) -> Iterator[Text]:
        widths = [max(each.cell_len for each in column) + GAP for column in zip(*self._rows, strict=True)]
        kept = max(1, sum(end - GAP <= width for end in accumulate(widths)))
        at = sum(widths[:-1])
        for row in self._rows:
            if self._sentences and kept == len(row) - 1 and width - at >= max(_MIN_WRAP_WIDTH, _longest_word(row[-1])):
                first, *others = _wrap(row[-1].split(" "), width - at)
                yield side_by_side([*row[:-1], first], widths)
                yield from (Text(" " * at) + line for line in others)
                continue
            yield side_by_side(row[:kept], widths)
            if row is not self._rows[0]:
                yield from self._overflow_lines(row, kept, width)

    def _overflow_lines(self, row: Sequence[Text], kept: int, width: int) -> Iterator[Text]:
        """Yield lines with the cells that do not fit beside the first ``kept``."""
        pieces: list[Text] = []
        for label, value in zip(self._header[kept:], row[kept:], strict=True):
            if value.plain:
                piece = Text.assemble((f"{label}: ", "dim"), value)
                pieces += [piece + " "] if piece.cell_len < width - _INDENT else piece.split(" ")
        for line in _wrap(pieces, width - _INDENT) if pieces else ():
            line.rstrip()
            yield Text(" " * max(0, min(_INDENT, width - line.cell_len))) + line


class _WrappedText:
    """A text that is wrapped only at blanks. A finding or an indented line goes on below its first word."""

    def __init__(self, text: Text) -> None:
        self._text = text

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        plain = self._text.plain
        lead = len(plain) - len(plain.removeprefix("! ").lstrip(" "))
        first, *others = _wrap(self._text[lead:].split(" "), options.max_width - lead)
        below = (Text(" " * min(lead, max(0, options.max_width - line.cell_len))) + line for line in others)
        return segments([Text.assemble(self._text[:lead], first), *below], console)


def draw(output: Output, renderables: Iterable[RenderableType]) -> None:
    """Draw tables and sentences. A name that is wider than the terminal stays whole, too."""
    wrapped = (_WrappedText(x) if isinstance(x, Text) and not offers_confirm(x.plain) else x for x in renderables)
    output.draw(*wrapped, crop=False)


def segments(lines: Iterable[Text], console: Console) -> Iterator[Segment]:
    """Render lines as they are, however wide."""
    for line in lines:
        line.rstrip()
        yield from line.render(console)
        yield Segment.line()


def side_by_side(cells: Sequence[Text], widths: Sequence[int]) -> Text:
    """Join cells into a line, each padded to its width."""
    padded = (Text.assemble(each, " " * (width - each.cell_len)) for each, width in zip(cells, widths, strict=False))
    return Text().join(padded)


def _longest_word(text: Text) -> int:
    return max(word.cell_len for word in text.split(" "))


def _wrap(pieces: Iterable[Text], width: int) -> list[Text]:
    """Wrap whole pieces into lines, with a blank between two."""
    lines: list[Text] = []
    for piece in pieces:
        if lines and lines[-1].cell_len + 1 + piece.cell_len <= width:
            lines[-1] = Text.assemble(lines[-1], " ", piece)
        else:
            lines.append(Text.assemble(piece))
    return lines or [Text()]
