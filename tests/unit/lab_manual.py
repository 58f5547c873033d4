# SPDX-License-Identifier: GPL-2.0-or-later
"""The pages and headings of the manual that the product's messages name."""

from __future__ import annotations

import ast
import re
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[2] / "enforcer"


def named_in_messages() -> list[tuple[str, ...]]:
    """List the arguments of each call of ``manual_page``."""
    texts = (file.read_text() for file in PACKAGE.rglob("*.py"))
    return [
        tuple(map(ast.literal_eval, node.args))
        for text in texts
        if "manual_page(" in text
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "manual_page"
    ]


def leads_somewhere(words: str, directory: Path) -> bool:
    """Say whether a result of ``manual_page`` names a page in this directory, and a heading that it has."""
    name, _, heading = words.partition(", ")
    page = Path(name)
    if page.parent != directory or not page.is_file():
        return False
    return not heading or heading.strip('"') in re.findall(r"^##+ (.+)", page.read_text(), re.MULTILINE)
