# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads ``lsm=`` from files with a kernel command line, and builds shell commands to set it.

Each command replaces one file in one step, by sed -i or mv, and changes nothing more when it is typed again.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

from enforcer.linux.distribution import read_text_or_empty

_MARKER = "# bpf for enforcerd"
_IN_SHELL = re.compile(r"(?<![\w.-])lsm=([\w,]*)(\\?.?)")
_ENDS_VALUE = ("", " ", "\t", "\r", '"', "'", ";", "\\", "\\\r")


class ManualChangeNeeded(Exception):
    """A file sets the option in a way that only a person should change. The text names file and line."""


def has_bpf(line: str) -> bool:
    """Return True if a command line names bpf.

    The kernel takes the last ``lsm=``, and leaves all after ``--`` to init.
    """
    words = [*line.replace('"', "").split(), "--"]
    lists = [word.removeprefix("lsm=") for word in words[: words.index("--")] if word.startswith("lsm=")]
    return bool(lists) and "bpf" in lists[-1].split(",")


def read_lines(path: Path, key: str = "") -> dict[int, str]:
    """Read the lines of a file by number, without comments and empty lines.

    With ``key``, return only its values.
    """
    pattern = re.compile(rf"\s*{key}\s(.*)" if key else r"\s*([^#\s].*)")
    found = map(pattern.match, read_text_or_empty(path).split("\n"))
    return {number: match[1] for number, match in enumerate(found, 1) if match}


def read_cmdline(path: Path, key: str = "") -> str:
    """Read the command line from /etc/kernel/cmdline, or from ``key`` in a boot entry."""
    return " ".join(read_lines(path, key).values())


def set_option_command(path: Path, option: str, key: str = "") -> str:
    """Return the command that sets the option in a file that has a command line.

    ``read_cmdline`` must find something in it. Proxmox reads only its first line.
    """
    first = min(read_lines(path, key))
    return _sed_command(path, r'/^\s*#/!s/(^|\s)"?lsm=\S*//g', rf"{first}s/( --( .*)?\s*|\s*)$/ {option}\1/")


def create_file_command(path: Path, line: str) -> str:
    """Return the command that writes a file of one line."""
    name, draft = shlex.quote(str(path)), shlex.quote(f"{path}.new")
    before = "" if path.parent.is_dir() else f"mkdir -p {shlex.quote(str(path.parent))} && "
    return rf"{before}printf '%s\n' {shlex.quote(line)} > {draft} && mv -f {draft} {name}"


def read_grub_cmdline(files: Sequence[Path]) -> str:
    """Return the options that GRUB's settings give, as far as is clear without running them."""
    values = {"GRUB_CMDLINE_LINUX": "", "GRUB_CMDLINE_LINUX_DEFAULT": ""}
    name = ""
    for line in (line for path in files for line in _shell_lines(path).values()):
        if match := re.match(r"(?:export\s+)?([A-Z_]+)(\+?)=(.*)", line):
            name, adds, line = match.groups()
            if name in values and not adds and not re.search(rf"\$\{{?{name}\b", line):
                values[name] = ""
        if name in values:
            values[name] += " " + re.sub(r"""["'\\;]""", " ", line)
    return " ".join(values.values())


def grub_commands(files: Sequence[Path], option: str) -> Iterator[str]:
    """Yield the commands that set the option in GRUB's settings.

    ``files`` are in the order in which GRUB reads them. Raises ManualChangeNeeded.

    A line at the very end adds the option, so no other assignment overwrites it. It is written before the earlier
    ``lsm=`` are taken out, so an interruption loses no list.
    """
    *earlier, last = files
    line = f'GRUB_CMDLINE_LINUX="$GRUB_CMDLINE_LINUX {option}" {_MARKER}'
    take_out = r"/^\s*#/!s/(^|[^[:alnum:]_.-])lsm=[[:alnum:]_,]*/\1/g"
    if read_text_or_empty(last):
        yield _sed_command(last, f"$a {line}", f"/{_MARKER}$/d", *([take_out] if _sets_lsm(last) else []))
    else:
        yield create_file_command(last, line)
    yield from (_sed_command(path, take_out) for path in earlier if _sets_lsm(path))


def _shell_lines(path: Path) -> dict[int, str]:
    return {number: re.sub(r"\s#[^\"']*$", "", line) for number, line in read_lines(path).items()}


def _sets_lsm(path: Path) -> bool:
    """Return True if the file sets ``lsm=``.

    Raises ManualChangeNeeded if the list is no plain word.
    """
    found = [(number, match) for number, line in _shell_lines(path).items() for match in _IN_SHELL.finditer(line)]
    for number, match in found:
        if not match[1] or match[1].endswith(",") or match[2] not in _ENDS_VALUE:
            raise ManualChangeNeeded(f"{path}:{number} sets lsm= with a variable or with quotes")
    return bool(found)


def _sed_command(path: Path, *scripts: str) -> str:
    links = ["--follow-symlinks"] if path.is_symlink() else []
    return shlex.join(["sed", "-i", "-E", *links, *(word for each in scripts for word in ("-e", each)), str(path)])
