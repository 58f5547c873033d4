# SPDX-License-Identifier: GPL-2.0-or-later
"""Parse the devices out of the settings file of sbd(8).

systemd reads that file as an ``EnvironmentFile``, and init scripts and fence agents read it with a shell. So the forms
of both are taken, but nothing is run, and only the variables that the file has set before are expanded. The last
assignment of a variable counts. sbd splits ``SBD_DEVICE`` at semicolons and trims each part (parse_device_line() in
src/sbd-inquisitor.c). ``SBD_OPTS`` can name more with ``-d``.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from enforcer.util import pasted

FILES = ("/etc/default/sbd", "/etc/sysconfig/sbd")

_QUOTED = r"""'[^']*'|"(?:[^"\\]|\\.)*\""""
# To systemd, a quote in the middle of a value is an ordinary character. So only a leading one may span lines.
_PIECE = r"""'[^'\n]*'|"(?:[^"\\\n]|\\.)*"|\\.|(?![ \t]#)[^\n]"""
_LINE = re.compile(
    rf"[ \t]*(?:(?:export[ \t]+)?(?P<name>\w+)[ \t]*(?P<more>\+?)=(?:[ \t]*(?![ \t#]))?"
    rf"(?P<value>(?:{_QUOTED})*(?:{_PIECE})*))?(?P<rest>[^\n]*)\n",
    re.DOTALL,
)
_VARIABLE = r"\$\w+|\$\{\w+\}"
_SPECIAL = re.compile(rf"{_QUOTED}|\\.|{_VARIABLE}", re.DOTALL)
_SPECIAL_IN_QUOTES = re.compile(rf'\\[$`"\\\n]|{_VARIABLE}')
_EXPORT = re.compile(r";[ \t]*export[ \t][\w \t]*;?[ \t]*\Z")
_MAX_EXPANDED_LENGTH = 4096  # a longer value is not expanded, because each line could double it
_DEVICE_OPTION = re.compile(r"(?<!\S)-[czDPRTWZv]*d\s*(\S+)")  # these letters take no argument
_HARMLESS = re.compile(r"[#;].*|export[\w \t]*")


@dataclass(frozen=True, slots=True)
class SbdDevice:
    """The path of one device."""

    line: int
    path: str


@dataclass(frozen=True, slots=True)
class UnclearSbdLine:
    """A line that may name a device, but cannot be understood. ``why`` ends with the remedy."""

    line: int
    why: str


def parse(data: bytes) -> Iterator[SbdDevice | UnclearSbdLine]:
    """Yield each device, and each line that is unclear. Raises nothing."""
    values: dict[str, tuple[int, str]] = {}
    number = 1
    for line in _LINE.finditer(re.sub("\r\n?", "\n", data.decode("utf-8-sig", "replace")) + "\n\n"):
        if name := line["name"]:
            before = values[name][1] if line["more"] and name in values else ""
            values[name] = (number, before + _SPECIAL.sub(partial(_expand, values), _EXPORT.sub("", line["value"])))
        elif "SBD_DEVICE" in line["rest"] and not _HARMLESS.fullmatch(line["rest"]):
            why = 'this is not a plain assignment; write SBD_DEVICE="/dev/disk/by-id/..."'
            yield UnclearSbdLine(number, _pasted_character_error(line["rest"].partition("#")[0]) or why)
        number += line[0].count("\n")
    number, value = values.get("SBD_DEVICE", (0, ""))
    yield from (_check_path(number, part.strip()) for part in value.split(";") if part.strip())
    number, value = values.get("SBD_OPTS", (0, ""))
    yield from (_check_path(number, path.strip("\"'")) for path in _DEVICE_OPTION.findall(value))


def _expand(values: dict[str, tuple[int, str]], found: re.Match[str]) -> str:
    text = found[0]
    if text[0] == "'":
        return text[1:-1]
    if text[0] == '"':
        return _SPECIAL_IN_QUOTES.sub(partial(_expand, values), text[1:-1])
    if text[0] == "$":
        _, value = values.get(text.strip("${}"), (0, text))
        return value if len(value) <= _MAX_EXPANDED_LENGTH else text
    return text[1].strip("\n")


def _pasted_character_error(text: str) -> str:
    odd = pasted.find_first(text)
    return odd and f"it has {pasted.describe_character(odd)}; {pasted.remedy(odd)}"


def _check_path(line: int, path: str) -> SbdDevice | UnclearSbdLine:
    if not re.fullmatch(r"/dev/disk/by-(part)?label/\S+", path) and (why := _pasted_character_error(path)):
        return UnclearSbdLine(line, why)
    if re.search("[$`]", path):
        return UnclearSbdLine(line, f"{path} needs a shell to expand it; write the path itself")
    if re.search("[\"'\n]", path):
        return UnclearSbdLine(line, "a quote is not closed; close it")
    if not re.fullmatch(r"/[^\s\0]+", path):
        return UnclearSbdLine(line, f'{path} is not the path of one device; write whole paths, with ";" between them')
    return SbdDevice(line, path)
