# SPDX-License-Identifier: GPL-2.0-or-later
"""The areas of ``tests/vm``: one folder for each subject."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

from tools.test.children import ROOT

VM = ROOT / "tests/vm"
SECONDS = "seconds.toml"
WHOLE_DEBIAN = ("systems", "servers", "kubernetes", "pacemaker")  # these areas boot whole Debian systems
CI = "ci|quick"  # tests/vm/conftest.py gives the marker ci to each quick case


def names(top: Path = VM) -> list[str]:
    """The folders that hold test files."""
    return sorted({file.parent.name for file in top.glob("*/test_*.py")})


def marked(markers: str, top: Path = VM) -> dict[str, int]:
    """The files that use one of the markers (``"a|b"``), as ``AREA/FILE``, each with the first line that does."""
    found = {}
    for file in sorted(top.glob("*/test_*.py")):
        text = file.read_text()
        if use := re.search(rf"^[^#\n]*\bmark\.({markers})\b", text, re.MULTILINE):
            found[str(file.relative_to(top))] = text.count("\n", 0, use.start()) + 1
    return found


def seconds(top: Path = VM) -> tuple[dict[str, float], float]:
    """The seconds of each file's ``ci`` cases, and their permitted total. Raises OSError, ValueError."""
    content = tomllib.loads((top / SECONDS).read_text())
    table, most = content.get("seconds"), content.get("most", "")
    if not isinstance(table, dict) or not all(type(n) in (int, float) and n >= 0 for n in (most, *table.values())):
        raise ValueError("it needs the number `most` and a table [seconds] of numbers, and none may be negative")
    return table, most


def having(markers: str, top: Path = VM) -> list[str]:
    """The areas that use one of the markers. The area with the most seconds in CI comes first."""
    try:
        table = seconds(top)[0]
    except (OSError, ValueError):  # lint reports it
        table = {}
    found = sorted({file.partition("/")[0] for file in marked(markers, top)})
    return sorted(found, key=lambda area: -sum(n for file, n in table.items() if file.startswith(f"{area}/")))
