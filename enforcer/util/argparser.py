# SPDX-License-Identifier: GPL-2.0-or-later
"""Command line parsing for all our programs, with argparse and little else.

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
    """The parser of a program, and of each verb: argparse makes them of the same class."""

    def __init__(self, **kwargs: Any) -> None:
        self.options: dict[str, argparse.Action] = {}  # by each of their names
        self._verbs: argparse.Action | None = None
        super().__init__(**{"formatter_class": HelpFormatter, **_PLAIN, **kwargs})
        for parent in kwargs.get("parents", ()):
            self.options |= getattr(parent, "options", {})
        self.takes_command = False  # after --, into ``command``; argparse would take a second -- out of it
        self.gathers = ""  # a list of words that may stand anywhere between the options
        self.anywhere: tuple[str, ...] = ()  # options of this parser that may also follow the words of a verb

    @property
    def verbs(self) -> dict[str, Parser]:
        """The parser of each verb or action that may follow."""
        return dict(self._verbs.choices or ()) if self._verbs else {}

    def add_argument(self, *names: str, **kwargs: Any) -> argparse.Action:
        """Add an option and remember it, because argparse has no public list of the options."""
        return self._track_action(super().add_argument(*names, **kwargs))

    def add_argument_group(self, *texts: Any, **kwargs: Any) -> Any:
        """Add a group whose options are remembered."""
        return self._track_group(super().add_argument_group(*texts, **kwargs))

    def add_mutually_exclusive_group(self, **kwargs: Any) -> Any:
        """Add an exclusive group whose options are remembered."""
        return self._track_group(super().add_mutually_exclusive_group(**kwargs))

    def add_subparsers(self, **kwargs: Any) -> Any:
        """Add the verbs, and remember them."""
        self._verbs = super().add_subparsers(**kwargs)
        return self._verbs

    def _track_group(self, group: Any) -> Any:
        add = group.add_argument
        group.add_argument = lambda *names, **kwargs: self._track_action(add(*names, **kwargs))
        return group

    def _track_action(self, action: argparse.Action) -> argparse.Action:
        self.options |= dict.fromkeys(action.option_strings, action)
        if action.choices is not None and action.type in (None, str, str.lower):
            action.type = _one_of(action.choices, action.type or str)
        return action

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Parse like argparse, but let a verb report an unknown word itself, with its own usage."""
        words = self._own_options_first(list(sys.argv[1:] if args is None else args))
        at = words.index("--") if self.takes_command and "--" in words else len(words)
        self._check_verb(words[:at])
        found, rest = super().parse_known_args(words[:at], namespace)
        if self.takes_command:
            found.command = words[at + 1 :] or self.error("a command is needed, after --")
        if option := next((word.partition("=")[0] for word in rest if word.startswith("-")), ""):
            self.error(f"there is no option {option!a}{did_you_mean(option, self.options)}")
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
        """Exit like argparse, but fail if a help text could not be written."""
        if error := flush_or_drop(sys.stdout):
            closed = isinstance(error, BrokenPipeError)
            status, message = (PIPE_CLOSED, None) if closed else (1, f"{self.prog}: {STDOUT}: {error.strerror}\n")
        super().exit(status, message)

    def _check_verb(self, words: list[str]) -> None:
        """Suggest the nearest verb for an unknown one. ``help WORDS`` means ``WORDS --help``."""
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
    return f"there is no {word!a}" + (
        did_you_mean(word, [*choices, *unlisted]) or f"; choose from {', '.join(choices)}"
    )


def flush_or_drop(stream: TextIO | None) -> OSError | None:
    """Flush a stream, and return the error, if any.

    The rest is dropped then, or Python's exit would fail on it.
    """
    try:
        if stream is not None:
            stream.flush()
    except OSError as error:
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())  # type: ignore[union-attr]  # None raises nothing
        return error
    return None


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return ``; did you mean WORD?``, or "" if none of the known words is near."""
    from difflib import get_close_matches

    plain = {each.lower().lstrip("-"): each for each in known if each}
    near = get_close_matches(word.lower().lstrip("-"), plain, n=1, cutoff=0.7)
    return f"; did you mean {plain[near[0]]}?" if near else ""


def count(text: str) -> int:
    """Parse an option that is a count."""
    if not text.lstrip("+").isdecimal():
        raise argparse.ArgumentTypeError(f"{text!a} is not a count; give a whole number of 0 or more, such as 20")
    return min(int(text), sys.maxsize)


class HelpFormatter(argparse.HelpFormatter):
    """A help formatter as wide as the terminal.

    argparse would ask shutil for the width, which loads three libraries of compression.
    """

    def __init__(self, prog: str) -> None:
        super().__init__(prog, width=_columns() - 2)


def path(text: str) -> Path:
    """Parse an option that names a file."""
    from pathlib import Path

    return Path(text)


def _columns() -> int:
    """Return the terminal's width, as shutil.get_terminal_size() finds it."""
    written = os.environ.get("COLUMNS", "")
    if written.isdecimal() and int(written) > 0:
        return int(written)
    try:
        return os.get_terminal_size(sys.__stdout__.fileno()).columns or 80  # type: ignore[union-attr]  # None: caught below
    except (AttributeError, ValueError, OSError):  # no stdout, a closed one, or no terminal
        return 80
