# SPDX-License-Identifier: GPL-2.0-or-later
"""Recognise and order the rotated files and copies of a log.

logrotate(8) puts a number or a date behind the name, or with ``extension`` before its suffix. The daemon sets a full
log aside as ``.full``. People leave copies such as ``.bak``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

_NUMBERED: Final = re.compile(r"\.([0-9]{1,3})((?:\.[A-Za-z]\w*)*)")
_DATED: Final = re.compile(r"-(20[0-9]{2}(?:0[1-9]|1[0-2])[0-3][0-9])((?:\.[A-Za-z]\w*)*)")
_COUNTER: Final = r"\.[0-9]+|[-_.][0-9][-_.0-9WT]{5,}|[0-9]{4}[-_.0-9WT]{4,}"


def rotation_suffix(log: Path, name: str) -> str:
    """Return what a file's name adds to that of the log; empty if the file does not belong to it."""
    if not name.startswith(log.stem):
        return ""
    if found := re.fullmatch(rf"{re.escape(log.name)}([-_.~].*|[0-9]{{4}}[-_.0-9]{{2}}.*)", name):
        return found[1]
    found = re.fullmatch(rf"{re.escape(log.stem)}({_COUNTER}){re.escape(log.suffix)}(\..*)?", name)
    return found[1] + (found[2] or "") if found and log.suffix else ""


def is_rotated(log: Path, file: Path) -> bool:
    """Return True if logrotate or the daemon has named the file, so that it must hold records."""
    return re.match(r"[-_.]?[0-9]|\.full|.*[0-9]{6}", rotation_suffix(log, file.name)) is not None


def sort_oldest_first(log: Path, others: Sequence[Path], age: Callable[[Path], tuple[str, int]]) -> list[Path]:
    """Sort files oldest first: by name if they follow one scheme, else by ``age``, which reads them."""
    for scheme, sign in ((_NUMBERED, -1), (_DATED, 1)):
        found = {file: fit for file in others if (fit := scheme.fullmatch(rotation_suffix(log, file.name)))}
        if len({fit[1] for fit in found.values()}) == len(others) and len({x[2] for x in found.values()} - {""}) < 2:
            return sorted(others, key=lambda file: sign * int(found[file][1]))
    # Of two files that begin alike, a copy or a half-packed one is the shorter.
    return sorted(others, key=lambda file: (age(file), is_rotated(log, file), -len(file.name), file.name))
