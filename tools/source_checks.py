# SPDX-License-Identifier: GPL-2.0-or-later
"""``python -m tools.source_checks``: lint's checks of the source text. Each finding names a file and a line."""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

from tools import areas
from tools.children import ROOT

LICENCE = "SPDX-License-Identifier: GPL-2.0-or-later"
MOST_LINES = 80  # of a function: one screen; pyproject.toml limits its arguments and statements


def missing_licences(root: Path) -> Iterator[str]:
    """Find Python files that do not begin with the licence line."""
    for file in sorted(file for top in ("enforcer", "tools", "tests") for file in (root / top).rglob("*.py")):
        if (text := file.read_text()) and LICENCE not in text.partition("\n")[0]:
            yield f"{file.relative_to(root)}:1: the first line must be: # {LICENCE}"


def long_functions(root: Path) -> Iterator[str]:
    """Find functions of the package that do not fit on one screen."""
    for file in sorted((root / "enforcer").rglob("*.py")):
        for node in ast.walk(ast.parse(file.read_text(), file)):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                lines = (node.end_lineno or 0) - node.lineno + 1
                if lines > MOST_LINES:
                    yield f"{file.relative_to(root)}:{node.lineno}: {node.name} has {lines} lines, at most {MOST_LINES}"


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
    found = [*missing_licences(root), *long_functions(root), *wrong_seconds(root)]
    for line in found:
        print(line)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
