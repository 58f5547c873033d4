# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds private names of Python and its libraries in shipped code. Any release may change them, and users upgrade."""

from __future__ import annotations

import ast
import pkgutil
import re
import sys
from collections.abc import Iterator
from pathlib import Path

_SHIPPED = ("enforcer", "tools/shipped", "tools/examples")
_PRIVATE = re.compile(r"_[^_]")
_DOCUMENTED = {"_exit", "_asdict", "_replace", "_make", "_fields", "_fields_", "_missing_"}
_OURS = ("enforcer", "tools", "_typeshed")  # only type checkers import the last
_BY_NAME = ("getattr", "hasattr", "setattr")
# Parsing every file would take several seconds.
_WORTH_PARSING = re.compile(
    r"\.(?<!self\.)_[^_]|attr\(.*\"_|class \w+\((?!(Protocol|StrEnum|NamedTuple)\))|import .*\b_|from _[^_]|\n    _\w+,"
)

_Finding = tuple[int, str]  # a line, and a name


def private_names(root: Path) -> Iterator[str]:
    """Name each place with its file and line."""
    for file in sorted(file for top in _SHIPPED for file in (root / top).rglob("*.py")):
        text = file.read_text()
        if not _WORTH_PARSING.search(text):
            continue
        nodes = list(ast.walk(ast.parse(text)))
        for line, name in sorted({*_imported(nodes), *_borrowed(nodes), *_overridden(nodes)}):
            yield f"{file.relative_to(root)}:{line}: {name} is private to other code; use a documented name"


def _is_private(name: str) -> bool:
    return bool(_PRIVATE.match(name)) and name not in _DOCUMENTED


def _imports(nodes: list[ast.AST]) -> Iterator[tuple[int, str, str]]:
    """List each import with its line, the name that it binds, and the full path."""
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            module = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            yield from ((node.lineno, each.asname or each.name, module + each.name) for each in node.names)


def _imported(nodes: list[ast.AST]) -> Iterator[_Finding]:
    for line, _, path in _imports(nodes):
        if path.partition(".")[0] not in _OURS and any(map(_is_private, path.split("."))):
            yield line, path


def _uses(nodes: list[ast.AST]) -> Iterator[_Finding]:
    for node in nodes:
        if isinstance(node, ast.Attribute):
            yield node.lineno, node.attr
        elif isinstance(node, ast.Call) and getattr(node.func, "id", "") in _BY_NAME:
            yield from ((node.lineno, str(each.value)) for each in node.args[1:2] if isinstance(each, ast.Constant))


def _borrowed(nodes: list[ast.AST]) -> Iterator[_Finding]:
    """Find private attributes that the file does not define."""
    own = set()
    for node in nodes:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            own.add(node.name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            own.add(node.id)
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            own.add(node.attr if getattr(node.value, "id", "") == "self" else "")
        elif isinstance(node, ast.Assign) and getattr(node.targets[0], "id", "") == "__slots__":
            own.update(str(each.value) for each in ast.walk(node.value) if isinstance(each, ast.Constant))
    return ((line, name) for line, name in _uses(nodes) if _is_private(name) and name not in own)


def _overridden(nodes: list[ast.AST]) -> Iterator[_Finding]:
    """Find private methods in subclasses of the standard library that this Python has too, or that the file never uses.

    The second kind is meant for another version of Python.
    """
    paths = {name: path for _, name, path in _imports(nodes) if path.partition(".")[0] in sys.stdlib_module_names}
    for kind in (node for node in nodes if isinstance(node, ast.ClassDef)):
        names = (ast.unparse(base).partition("[")[0].partition(".") for base in kind.bases)
        bases = [pkgutil.resolve_name(paths[first] + dot + rest) for first, dot, rest in names if first in paths]
        for method in kind.body if bases else ():
            if isinstance(method, ast.FunctionDef | ast.AsyncFunctionDef) and _is_private(name := method.name):
                is_used = any(name == used for _, used in _uses(nodes))
                if not is_used or any(hasattr(base, name) for base in bases):
                    yield method.lineno, name
