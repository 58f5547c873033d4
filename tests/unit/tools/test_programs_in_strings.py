# SPDX-License-Identifier: GPL-2.0-or-later
"""Programs that tests and tools keep in strings fit today's product. Most run only in guests, and mypy sees none."""

from __future__ import annotations

import ast
import inspect
import pkgutil
import re
from collections.abc import Iterator
from contextlib import suppress

import pytest

from tools.test.children import ROOT

IMPORT = re.compile(r"(from|import) enforcer\b")
FOLDERS = ("tests/vm", "tests/cluster", "tests/chaos", "tests/stores", "tools/bench", "tools/chaos", "tools/lab")
OF_RELEASES = ("test_sanlock_released.py", "test_sanlock_shared_steps.py")


def faults(program: str) -> Iterator[str]:
    """Name what a program imports from the product, sets there or calls there, and what does not fit."""
    nodes = list(ast.walk(ast.parse(program)))
    names = {"enforcer": "enforcer"}
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("enforcer"):
            names |= {each.asname or each.name: f"{node.module}.{each.name}" for each in node.names}
    used: list[tuple[str, ast.AST | None]] = [(name, None) for name in names]
    for node in nodes:
        if isinstance(node, ast.Import):
            used += [(each.name, None) for each in node.names]
        elif isinstance(node, ast.Attribute | ast.Call):
            used.append((ast.unparse(node.func if isinstance(node, ast.Call) else node), node))
    for name, node in used:
        first, dot, rest = name.partition(".")
        if first in names and re.fullmatch(r"[\w.]+", name):
            try:
                found = pkgutil.resolve_name(names[first] + dot + rest)
                if isinstance(node, ast.Call) and "*" not in ast.unparse(node):
                    with suppress(ValueError):  # a structure of ctypes has no signature
                        inspect.signature(found).bind(*node.args, **{each.arg: None for each in node.keywords})
            except (ImportError, AttributeError, TypeError) as error:
                yield f"{name}: {error}"


def programs() -> Iterator[tuple[str, str]]:
    """Yield each string that imports the product and is a whole program, after its place."""
    for file in sorted(file for folder in FOLDERS for file in (ROOT / folder).rglob("*.py")):
        if file.name in OF_RELEASES or not IMPORT.search(text := file.read_text()):
            continue
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Constant) and isinstance(node.value, str | bytes):
                program = node.value if isinstance(node.value, str) else node.value.decode("latin-1")
                if IMPORT.search(program):
                    with suppress(SyntaxError):  # a piece of an f-string, or a shell's script
                        ast.parse(program)
                        yield f"{file.relative_to(ROOT)}:{node.lineno}", program


def test_each_program_uses_only_what_the_product_has():
    found = list(programs())
    assert len(found) > 20
    assert [f"{place}: {fault}" for place, program in found for fault in faults(program)] == []


@pytest.mark.parametrize(
    "program",
    [
        "import enforcer.gone",
        "from enforcer.client import Gone",
        "from enforcer import client; client.GONE_S = 60",
        "from enforcer.client import Client; Client(gone=True)",
    ],
)
def test_a_stale_name_or_argument_is_found(program):
    (fault,) = faults(program)
    assert "gone" in fault.lower()
