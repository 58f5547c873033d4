# SPDX-License-Identifier: GPL-2.0-or-later
"""A verb's output: JSON for programs, text for people, colours only for a terminal.

rich is imported when something is drawn, and only then: the JSON of a broken machine must not hang on it.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping

from enforcer.frontend import advice
from enforcer.util.errors import EnforcerError, PrerequisiteMissing, UsageError
from enforcer.util.escape import to_json

TYPE_CHECKING = False  # typing itself would take a third of an interpreter's start
if TYPE_CHECKING:
    from typing import TextIO

    from rich.console import Console, RenderableType

_PIPE_WIDTH = 160  # a pipe has no width of its own; wide enough that nothing is folded in ordinary names


class Output:
    """Writes to one stream."""

    def __init__(self, stream: TextIO | None = None, *, width: int | None = None) -> None:
        self._stream = stream or sys.stdout
        self._width = width
        self._console: Console | None = None

    def json(self, value: Mapping[str, object]) -> None:
        """Write one object on one line."""
        self._stream.write(to_json(value) + "\n")
        self._stream.flush()

    def line(self, text: str = "", *, flush: bool = False) -> None:
        """Write one line of text that is already escaped. Use ``flush`` if somebody waits for it."""
        self._stream.write(text + "\n")
        if flush:
            self._stream.flush()

    def draw(self, *renderables: RenderableType, crop: bool = True) -> None:
        """Draw tables and styled text. With ``crop``, what exceeds the terminal's width is cut off.

        A text that offers ``fence confirm`` gets its warning, unless it is indented below one.
        """
        for renderable in renderables:
            plain = getattr(renderable, "plain", "")  # of a text; a table has none
            if advice.offers_confirm(plain):
                self.advise(plain, warned=plain.startswith(" "), style=str(getattr(renderable, "style", "")))
            else:
                self.console.print(renderable, crop=crop)
        self._stream.flush()

    def advise(self, text: str, *, warned: bool = False, style: str = "") -> None:
        """Print escaped text that offers ``fence confirm``, after its warning.

        The command is never folded, whatever the terminal's width.
        """
        indent = " " * max(2, len(text) - len(text.lstrip(" ")))
        for line in advice.split_with_warnings(text, warned=warned):
            if advice.offers_confirm(line):
                self.console.print(indent + line, style=style, soft_wrap=True)
            else:
                self.console.print(indent * text.startswith(" ") + line, style=style)

    def confirm(self, question: str, *, choices: str = "yes/no", answers: TextIO | None = None) -> bool:
        """Ask a question, and read one line of ``answers`` or the standard input. Only "y" and "yes" agree."""
        self._stream.write(f"{question} [{choices}] ")
        self._stream.flush()
        return (answers or sys.stdin).readline().strip().lower() in ("y", "yes")

    def require_yes(self, question: str, *, hint: str = "add --yes") -> None:
        """Ask on the terminal before a change.

        Raises UsageError without a terminal, and EnforcerError unless the user agrees.
        """
        if not (sys.stdin and sys.stdin.isatty()):
            raise UsageError("nothing was changed, because there is no terminal to ask on", hint=hint)
        if not self.confirm(question):
            raise EnforcerError("nothing was changed")

    @property
    def console(self) -> Console:
        """The rich console, made when first needed. It interprets no markup and no emoji codes."""
        if self._console is None:
            self._console = _console(self._stream, self._width)
        return self._console


def _console(stream: TextIO, width: int | None) -> Console:
    try:
        from rich.console import Console
    except ImportError as error:
        raise PrerequisiteMissing(
            "the Python package rich is missing, without it there are no tables",
            hint="install python3-rich, or use --json",
        ) from error

    class Quiet(Console):
        """Later versions of rich end the program themselves, with status 1 (Console.on_broken_pipe)."""

        def on_broken_pipe(self) -> None:
            raise BrokenPipeError

    tty = stream.isatty()
    if width is None and not tty:
        columns = os.environ.get("COLUMNS", "")
        width = int(columns) if columns.isdigit() and int(columns) > 0 else _PIPE_WIDTH
    return Quiet(
        file=stream,
        width=width,
        force_terminal=tty,
        no_color=bool(os.environ.get("NO_COLOR")) or None,
        markup=False,
        emoji=False,
        highlight=False,
    )
