# SPDX-License-Identifier: GPL-2.0-or-later
"""Adds the option x-enforcer to a line of fstab or crypttab, and leaves every other byte as it is."""

from __future__ import annotations

import os
import re
from itertools import takewhile

from enforcer._next_boot.tables import OPTION, Line, parse, parse_crypttab


def with_option(text: bytes, *, crypttab: bool) -> bytes:
    """Return a line of at least two fields with the option. Missing fields get their defaults."""
    option = os.fsencode(OPTION)
    fields = [*takewhile(lambda field: not field[0].startswith(b"#"), re.finditer(rb"[^ \t\r]+", text))]
    if len(fields) < 4:
        gap, end = text[fields[0].end() :][:1], fields[-1].end()
        missing = [b"none" if crypttab else b"auto"] * (3 - len(fields))
        return gap.join([text[:end], *missing, option]) + text[end:]
    options = fields[3]
    kept = b"" if crypttab and options[0] in (b"-", b"none") else options[0].removesuffix(b",") + b","
    return text[: options.start()] + kept + option + text[options.end() :]


def line_of(text: bytes, *, crypttab: bool) -> Line | None:
    """Read one line as the generator does, but follow no link."""
    return next(iter(parse_crypttab(text) if crypttab else parse(text, str)), None)


def reads_back(text: bytes, *, crypttab: bool) -> bool:
    """True if the generator would find the option in the changed line, and all else as it was."""
    old = line_of(text, crypttab=crypttab)
    if old is None or not re.match(rb"\s*[^\s#]\S*\s+[^\s#]", text):
        return False
    new = line_of(with_option(text, crypttab=crypttab), crypttab=crypttab)
    if new is None or not new.ours or new.fields[:2] != old.fields[:2]:
        return False
    before, after = ([*takewhile(lambda field: not field.startswith("#"), each.fields)] for each in (old, new))
    lost = {*"".join(before[3:4]).split(",")} - {*"".join(after[3:4]).split(","), "", "-", "none"}
    return not lost and before[:3] == after[: len(before[:3])] and before[4:] == after[4:]
