# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the lines of fstab and crypttab that a pasted character has garbled.

Comments may have any character. So may paths, labels and the values of options, as long as the line keeps its shape.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from enforcer.boot.fstab import tables
from enforcer.linux import fstab
from enforcer.policy.match import ON_A_DEVICE
from enforcer.util import pasted

_ONLY_ASCII = re.compile(r"(PARTUUID|UUID|ID)=|/dev/(?!mapper/|disk/by-(part)?label/)")
_FSTAB_SHAPE = re.compile(r"[^ ]+ (/[^ ]*|none|swap) (?!defaults|\d( |$))[^ =]+( (?!\d( |$))|$)")
_CRYPTTAB_SHAPE = re.compile(r"[^ /=]+ (/|[A-Z]+=)[^ ]* [^ ]+ ")


class GarbledLine(NamedTuple):
    place: str
    character: str
    shown: tables.BootLine | None  # the line as it looks

    @property
    def message(self) -> str:
        return f"{self.place} has {pasted.describe_character(self.character)}, so it does not mean what it shows"

    @property
    def remedy(self) -> str:
        return f"in {self.place}, {pasted.remedy(self.character)}"


def read(root: Path) -> Iterator[GarbledLine]:
    """Yield the garbled lines of the files that can be read.

    It looks up suspect paths, so the daemon must not call it.
    """
    for file in (tables.FSTAB, tables.CRYPTTAB):
        crypttab = file == tables.CRYPTTAB
        with contextlib.suppress(OSError):
            for number, row in enumerate((root / "etc" / file.name).read_bytes().split(b"\n"), 1):
                text = row.decode("utf-8", "surrogateescape")
                if odd := next(filter(None, _odd_characters(text, root, crypttab=crypttab)), ""):
                    shown = _parse_line(_bytes(pasted.to_plain(text)), crypttab=crypttab)
                    yield GarbledLine(f"{file}:{number}", odd, shown)


def _odd_characters(text: str, root: Path, *, crypttab: bool) -> Iterator[str]:
    words = fstab.split_fields(text.replace("\r", " ") if crypttab else text)
    fields = [*takewhile(lambda field: not field.startswith("#"), words)][: 4 if crypttab else 6]
    has_shape = (_CRYPTTAB_SHAPE if crypttab else _FSTAB_SHAPE).match(" ".join(fields))
    for at, field in enumerate(fields):
        if "\r" in field and at < 4 and len(fields) > 1:
            yield "\r"
        elif at == 3:
            for name, _, value in (option.partition("=") for option in field.split(",")):
                yield pasted.find_first(name) or pasted.find_stray(value)
                yield (
                    pasted.find_first(value)
                    if len(fields) < 6 and re.search(r" [012]$", pasted.to_plain(value))
                    else ""
                )
        elif at > 3 or (at == 2 and not (crypttab and "/" in field)):
            yield pasted.find_first(field)
        elif (odd := pasted.find_first(field)) and not _exists(field, root):
            _, *joined = pasted.to_plain(field).split(" ")
            hides_field = joined and (not has_shape or any(word in ON_A_DEVICE for word in joined))
            is_wrong = hides_field or _ONLY_ASCII.match(pasted.to_plain(field))
            yield odd if is_wrong else pasted.find_stray(re.sub("^(PART)?LABEL=", "", field))


def _exists(field: str, root: Path) -> bool:
    line = _parse_line(_bytes(f"{field} none"), crypttab=False)
    path = (line.disk or line.source) if line else ""
    return path.startswith("/") and os.path.lexists(f"{root}{path}")


def _parse_line(text: bytes, *, crypttab: bool) -> tables.BootLine | None:
    """Read one line as the generator does, but follow no link."""
    return next(iter(tables.parse_crypttab(text) if crypttab else tables.parse(text, str)), None)


def _bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")
