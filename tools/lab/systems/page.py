# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the steps of a page of the manual, and compares the output that it shows with a real one.

In a ``console`` block, a command follows the prompt ``# `` (on every node) or ``root@NODE:~# `` (on that node). The
lines below it are its whole output, and a line ``...`` stands for any number of lines. A command must succeed, unless
the next one is ``echo $?``. A backslash at the end continues a command.
A ``toml`` block is a part of a file that the reader edits.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import takewhile

MORE = "..."
STATUS = "echo $?"
EVENT = r"\bE-[0-9a-f]{6}-\d+\b"  # the boot id, and a count that includes the requests of udev
# Only these differ between two runs.
MASKS = {
    EVENT: "EVENT",
    r"(?<=^-- )[A-Z][a-z]+day, \d{4}-\d\d-\d\d(?= --$)": "DAY",
    r"^\d\d:\d\d:\d\d(?= )": "TIME",
    r"(?<= since )\d\d:\d\d\b": "TIME",
    r"(?<= live )\d{4}-\d\d-\d\d \d\d:\d\d \d+(?= )": "DAY TIME TOKEN",  # a token is a revision of etcd
    r"(?<=[a-z]\[)\d+(?=\] )": "PID",
    r"(?<=next deadline in )\d+\.\d(?= s$)": "SECONDS",
}
_PROMPT = re.compile(r"(?:root@([\w-]+):~)?# (\S.*)")
_INLINE = re.compile(r"`((?:enforcer|systemctl|journalctl|apt|make|u?mount|dd|sed|cat)\s[^`]+)`")


class PageError(Exception):
    """The page holds something that would stay unchecked."""


@dataclass(frozen=True, slots=True)
class Command:
    """A command and the output shown for it. ``node`` is empty if every node runs it."""

    line: int
    node: str
    text: str
    shown: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Section:
    """A part of a file, as it is on every node after the reader has edited the file."""

    line: int
    text: str


def steps(text: str, name: str) -> list[Command | Section]:
    """Read the steps of the page ``name``, in their order. Raises PageError."""
    found: list[Command | Section] = []
    inline: dict[str, int] = {}
    lines = enumerate(text.splitlines(), 1)
    for number, line in lines:
        indent, fence, kind = line.partition("```")
        if not fence or indent.strip():
            if fence or "~~~" in line or re.match(r"\s+[#$] |\s*root@", line):
                raise PageError(f"{name}:{number}: this looks like code; put it into a ```console block")
            inline |= dict.fromkeys(_INLINE.findall(line), number)
        elif kind == "console":
            found += _commands(_block(lines, indent, f"{name}:{number}"), number + 1, name)
        elif kind == "toml":
            found.append(Section(number, "\n".join(_block(lines, indent, f"{name}:{number}")) + "\n"))
        else:
            raise PageError(f"{name}:{number}: a block of the kind {kind!r} is not checked; use console or toml")
    typed = [f"{step.text} " for step in found if isinstance(step, Command)]
    for command, number in inline.items():
        if not any(each.startswith(f"{command} ") for each in typed):
            raise PageError(f"{name}:{number}: `{command}` is never run; put it into a ```console block")
    return found


def part(text: str, heading: str) -> str:
    """Keep the lines below a heading, up to the next one. All others become empty, so line numbers stay.

    Raises PageError.
    """
    lines = text.splitlines()
    if lines.count(heading) != 1:
        raise PageError(f"the page must have the heading {heading!r} once")
    first = lines.index(heading) + 1
    kept = takewhile(lambda line: not line.startswith("##"), lines[first:])  # a single # may be a prompt
    return "\n" * first + "\n".join(kept)


def _block(lines: Iterator[tuple[int, str]], indent: str, place: str) -> list[str]:
    """Take the lines up to the closing fence, without the block's indentation. Raises PageError."""
    body: list[str] = []
    for _, line in lines:
        if line == f"{indent}```" and body:
            return body
        if "```" in line or (line and not line.startswith(indent)):
            break
        body.append(line.removeprefix(indent))
    raise PageError(f"{place}: the block is empty or does not end; indent its lines and its closing ``` alike")


def _commands(body: list[str], first: int, name: str) -> list[Command]:
    """Split a console block at its prompts. Raises PageError."""
    found: list[Command] = []
    for number, line in enumerate(body, first):
        if found and found[-1].text.endswith("\\"):
            found[-1] = replace(found[-1], text=found[-1].text.removesuffix("\\") + line.lstrip())
        elif prompt := _PROMPT.fullmatch(line):
            found.append(Command(number, prompt[1] or "", prompt[2]))
        elif found and not line.startswith(("$ ", "root@")):
            found[-1].shown.append(line)
        else:
            raise PageError(f"{name}:{number}: this line has no known prompt; begin it with '# ' or 'root@NODE:~# '")
    return found


def substituted(text: str, table: Mapping[str, str]) -> str:
    """Replace the page's example values by real ones."""
    for example, real in table.items():
        text = re.sub(rf"{re.escape(example)}\b", real, text)
    return text


def events(shown: list[str], output: str) -> dict[str, str]:
    """Pair the events on the page with the real ones, so that a later command can name them."""
    return dict(zip(re.findall(EVENT, "\n".join(shown)), re.findall(EVENT, output), strict=False))


def _masked(line: str) -> str:
    """Hide what differs between runs. That includes the widths of columns, which follow their content."""
    line = re.sub(r"(?<=\S) +", " ", line).rstrip()
    for pattern, word in MASKS.items():
        line = re.sub(pattern, word, line)
    return line


def difference(shown: list[str], output: str) -> str:
    """Return a diff of the shown lines and the real output, or nothing if they agree."""
    wanted = [_masked(line) for line in shown]
    real = [_masked(line) for line in output.splitlines()]
    pattern = "".join(r"(?:.*\n)*" if line == MORE else re.escape(f"{line}\n") for line in wanted)
    if re.fullmatch(pattern, "".join(f"{line}\n" for line in real)):
        return ""
    return "\n".join(difflib.unified_diff(wanted, real, "the page", "the real run", lineterm=""))
