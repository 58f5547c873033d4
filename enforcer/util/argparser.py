# SPDX-License-Identifier: GPL-2.0-or-later
"""How all our programs read their command line: with argparse, and with little else.

A program that is typed has to answer at once, on slow machines too. So a help text loads neither pathlib nor shutil.
Only the public names of argparse are used, because each version of Python changes the others.
"""

from __future__ import annotations

import argparse
import os
import sys

TYPE_CHECKING = False  # typing itself would take a third of an interpreter's start
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path
    from typing import Any, NoReturn, TextIO

PIPE_CLOSED = 128 + 13  # as a shell reports SIGPIPE
STDOUT = "standard output"
_PLAIN = {"color": False} if sys.version_info >= (3, 14) else {}


class Parser(argparse.ArgumentParser):
    """Also that of each verb: argparse makes them of the same class."""

    def __init__(self, **how: Any) -> None:
        self.options: dict[str, argparse.Action] = {}  # by each of their names
        self._verbs: argparse.Action | None = None
        super().__init__(**{"formatter_class": Help, **_PLAIN, **how})
        for parent in how.get("parents", ()):
            self.options |= getattr(parent, "options", {})
        self.takes_command = False  # after --, into ``command``; argparse would take a second -- out of it
        self.gathers = ""  # a list of words that may stand anywhere between the options
        self.anywhere: tuple[str, ...] = ()  # options of this parser that may also follow the words of a verb

    @property
    def verbs(self) -> dict[str, Parser]:
        """The parser of each verb or action that may follow."""
        return dict(self._verbs.choices or ()) if self._verbs else {}

    def add_argument(self, *names: str, **how: Any) -> argparse.Action:
        """See argparse, which has no public list of the options."""
        return self._noted(super().add_argument(*names, **how))

    def add_argument_group(self, *texts: Any, **how: Any) -> Any:
        """See argparse."""
        return self._noting(super().add_argument_group(*texts, **how))

    def add_mutually_exclusive_group(self, **how: Any) -> Any:
        """See argparse."""
        return self._noting(super().add_mutually_exclusive_group(**how))

    def add_subparsers(self, **how: Any) -> Any:
        """See argparse."""
        self._verbs = super().add_subparsers(**how)
        return self._verbs

    def _noting(self, group: Any) -> Any:
        add = group.add_argument
        group.add_argument = lambda *names, **how: self._noted(add(*names, **how))
        return group

    def _noted(self, action: argparse.Action) -> argparse.Action:
        self.options |= dict.fromkeys(action.option_strings, action)
        if action.choices is not None and action.type in (None, str, str.lower):
            action.type = _one_of(action.choices, action.type or str)
        return action

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """See argparse. But the verb that does not know a word says so itself, with its own usage."""
        words = self._own_options_first(list(sys.argv[1:] if args is None else args))
        at = words.index("--") if self.takes_command and "--" in words else len(words)
        self._check_verb(words[:at])
        found, rest = super().parse_known_args(words[:at], namespace)
        if self.takes_command:
            found.command = words[at + 1 :] or self.error("a command is needed, after --")
        if option := next((word.partition("=")[0] for word in rest if word.startswith("-")), ""):
            self.error(f"there is no option {option!a}{meant(option, self.options)}")
        if rest and not self.gathers:
            self.error(f"unexpected argument {rest[0]!a}")
        if rest:
            setattr(found, self.gathers, [*getattr(found, self.gathers), *rest])
        return found, []

    def _own_options_first(self, words: list[str]) -> list[str]:
        """Move the options of ``anywhere`` to the front. The words after ``--`` belong to somebody else."""
        end = words.index("--") if "--" in words else len(words)
        own: list[str] = []
        others: list[str] = []
        before = iter(words[:end])
        for word in before:
            name = word.partition("=")[0]
            if name not in self.anywhere:
                others.append(word)
            elif word != name or self.options[name].nargs == 0:
                own.append(word)
            else:
                own += [word, next(before, None) or self.error(f"argument {name}: expected one argument")]
        return [*own, *others, *words[end:]]

    def exit(self, status: int = 0, message: str | None = None) -> NoReturn:
        """See argparse. But a help text that could not be written is a failure."""
        if error := flush_or_drop(sys.stdout):
            closed = isinstance(error, BrokenPipeError)
            status, message = (PIPE_CLOSED, None) if closed else (1, f"{self.prog}: {STDOUT}: {error.strerror}\n")
        super().exit(status, message)

    def _check_verb(self, words: list[str]) -> None:
        """Name the nearest verb or action for an unknown one. ``help WORDS`` in its place means ``WORDS --help``."""
        if self._verbs is None:
            return
        rest = iter(words)
        for word in rest:
            if word == "--":
                return  # some versions of Python take a verb after it
            if not word.startswith("-") or not word.lstrip("-")[:1].isalpha():
                if word == "help":
                    self.parse_args([*rest, "--help"])
                if word not in self.verbs:
                    self.error(str(argparse.ArgumentError(self._verbs, _unknown(word, self.verbs, "help"))))
                return
            name, has_value, _ = word.partition("=")
            fitting = [option for each, option in self.options.items() if each.startswith(name)]  # it may be shortened
            if len(fitting) > 1 or any(option.dest in ("help", "version") for option in fitting):
                return  # argparse ends here
            if fitting and fitting[0].nargs != 0 and not has_value and next(rest, "-").startswith("-"):
                return  # argparse misses the value


def _one_of(choices: Iterable[str], convert: Callable[[str], str]) -> Callable[[str], str]:
    """Make the type of an option with choices. It objects before argparse does, and names the nearest one."""

    def chosen(text: str) -> str:
        if (word := convert(text)) not in choices:
            raise argparse.ArgumentTypeError(_unknown(word, choices))
        return word

    return chosen


def _unknown(word: str, choices: Iterable[str], *unlisted: str) -> str:
    return f"there is no {word!a}" + (meant(word, [*choices, *unlisted]) or f"; choose from {', '.join(choices)}")


def flush_or_drop(stream: TextIO | None) -> OSError | None:
    """Flush a stream, and return the error, if any. The rest is dropped then, or Python's exit would fail on it."""
    try:
        if stream is not None:
            stream.flush()
    except OSError as error:
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())  # type: ignore[union-attr]  # None raises nothing
        return error
    return None


def meant(word: str, known: Iterable[str]) -> str:
    """``; did you mean WORD?``, or nothing if none of the known words is near."""
    from difflib import get_close_matches

    plain = {each.lower().lstrip("-"): each for each in known if each}
    near = get_close_matches(word.lower().lstrip("-"), plain, n=1, cutoff=0.7)
    return f"; did you mean {plain[near[0]]}?" if near else ""


def count(text: str) -> int:
    """The type of an option that says how many."""
    if not text.lstrip("+").isdecimal():
        raise argparse.ArgumentTypeError(f"{text!a} is not a count; give a whole number of 0 or more, such as 20")
    return min(int(text), sys.maxsize)


class Help(argparse.HelpFormatter):
    """As wide as the terminal. argparse would ask shutil for that, which loads three libraries of compression."""

    def __init__(self, prog: str) -> None:
        super().__init__(prog, width=_columns() - 2)


def path(text: str) -> Path:
    """The type of an option that names a file."""
    from pathlib import Path

    return Path(text)


def _columns() -> int:
    """As shutil.get_terminal_size() finds it."""
    written = os.environ.get("COLUMNS", "")
    if written.isdecimal() and int(written) > 0:
        return int(written)
    try:
        return os.get_terminal_size(sys.__stdout__.fileno()).columns or 80  # type: ignore[union-attr]  # None: caught below
    except (AttributeError, ValueError, OSError):  # no stdout, a closed one, or no terminal
        return 80
