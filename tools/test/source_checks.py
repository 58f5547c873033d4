# SPDX-License-Identifier: GPL-2.0-or-later
"""``python -m tools.test.source_checks``: lint's checks of the source text. Each finding names a file and a line."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

from tools.test import areas
from tools.test.children import ROOT
from tools.test.private_names import private_names

LICENCE = "SPDX-License-Identifier: GPL-2.0-or-later"


def missing_licences(root: Path) -> Iterator[str]:
    """Find Python files that do not begin with the licence line."""
    for file in sorted(file for top in ("enforcer", "tools", "tests") for file in (root / top).rglob("*.py")):
        if (text := file.read_text()) and LICENCE not in text.partition("\n")[0]:
            yield f"{file.relative_to(root)}:1: the first line must be: # {LICENCE}"


def twin_names(root: Path) -> Iterator[str]:
    """Find test files that one run of pytest cannot import together. A run of a single area would not notice."""
    first: dict[tuple[str, str], Path] = {}
    for file in sorted(file.relative_to(root) for file in root.glob("tests/*/**/test_*.py")):
        if (other := first.setdefault((file.parts[1], file.name), file)) != file:
            yield f"{file}:1: {other} has the same name, so pytest cannot collect both; rename one"


def wrong_seconds(root: Path) -> Iterator[str]:
    """Check that the seconds of all ``ci`` cases in virtual machines are listed, and fit into their total."""
    top, name = root / "tests/vm", f"tests/vm/{areas.SECONDS}"
    try:
        table, most = areas.seconds(top)
    except (OSError, ValueError) as error:
        yield f"{name}:1: {error}"
        return
    text, used = (root / name).read_text(), areas.marked(areas.CI, top)

    def place(key: str) -> str:
        lines = (n for n, line in enumerate(text.splitlines(), 1) if line.partition("=")[0].strip(" \"'") == key)
        return f"{name}:{next(lines, 1)}"

    for file in sorted(used.keys() - table.keys()):
        yield f"tests/vm/{file}:{used[file]}: CI runs cases of this file, so it needs an entry in {name}"
    for file in sorted(table.keys() - used.keys()):
        yield f"{place(file)}: there is no file tests/vm/{file} with cases marked ci or quick"
    if (total := sum(table.values())) > most:
        yield f"{place('most')}: the ci cases take {total:g} s, at most {most:g} s: make some cheaper, or unmark some"


def main(root: Path = ROOT) -> int:
    """Print the findings, and return the exit code."""
    found = [*missing_licences(root), *twin_names(root), *wrong_seconds(root), *private_names(root)]
    for line in found:
        print(line)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
