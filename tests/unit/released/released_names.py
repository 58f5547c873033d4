# SPDX-License-Identifier: GPL-2.0-or-later
"""The names that programs of others may import. released_names.txt lists those of all releases.

A line is ``module``, or ``module:name only-by-place / argument optional= * only-by-keyword``. It may end with marks
such as ``@async``, which say how the name is used. A name has one line for each form in which it was released.

Running this file adds the names of the version that it imports. The scripts make_samples*.py do that.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import logging
import subprocess
import sys
from collections.abc import Iterable, Iterator
from enum import Enum
from functools import cached_property
from pathlib import Path
from typing import ParamSpec, TypeVar

import enforcer

LIST = Path(__file__).with_name("released_names.txt")
SPECIAL = {  # methods that a program calls by syntax
    "__call__", "__enter__", "__exit__", "__aenter__", "__aexit__", "__iter__", "__aiter__", "__next__", "__len__",
    "__contains__", "__getitem__", "__setitem__", "__bool__",
}  # grouped by meaning  # fmt: skip


def public_modules(package: Path) -> Iterator[str]:
    """List the modules of a package, except those whose own name or whose folder's name begins with an underscore."""
    for file in sorted(package.rglob("*.py")):
        parts = [part for part in file.relative_to(package.parent).with_suffix("").parts if part != "__init__"]
        if not any(part.startswith("_") and part != "__main__" for part in parts):
            yield ".".join(parts)


def recorded() -> list[str]:
    """Read the list."""
    return LIST.read_text().splitlines()


def merged(newer: Iterable[str], older: Iterable[str]) -> list[str]:
    """Join two lists, module by module. Modules that only the older list has come last."""
    modules: dict[str, dict[str, None]] = {}
    for line in (*newer, *older):
        modules.setdefault(line.partition(":")[0], {})[line] = None
    return [line for of_module in modules.values() for line in of_module]


def record() -> None:
    """Add this version's names. That needs a fresh interpreter, because imports by old paths add methods to classes."""
    subprocess.run([sys.executable, __file__], check=True)


def _lines() -> Iterator[str]:
    for module in public_modules(Path(next(iter(enforcer.__path__)))):
        yield module
        yield from (line for name, thing in _names(module) for line in _marked_lines(name, thing))


def marks(owner: object, name: str) -> set[str]:
    """Say how a name of a module or class is used, where its arguments do not tell."""
    thing = getattr(owner, name)
    found = {
        "@class": isinstance(thing, type),
        "@property": isinstance(thing, property | cached_property),
        "@async": inspect.iscoroutinefunction(thing) or inspect.isasyncgenfunction(thing),
    }
    if inspect.isfunction(thing) or inspect.ismethod(thing):
        kinds = {each.kind for each in inspect.signature(thing).parameters.values()}
        found["@sync"] = not found["@async"]
        found["@args"] = inspect.Parameter.VAR_POSITIONAL in kinds
        found["@keywords"] = inspect.Parameter.VAR_KEYWORD in kinds
    return {mark for mark, true in found.items() if true}


def _names(module: str) -> Iterator[tuple[str, object]]:
    """What a module defines itself, and what it names in ``__all__``."""
    found = importlib.import_module(module)
    names = dict.fromkeys(getattr(found, "__all__", ()))
    for node in ast.parse(inspect.getsource(found)).body:
        targets = node.targets if isinstance(node, ast.Assign) else [getattr(node, "target", node)]
        names |= dict.fromkeys(getattr(target, "name", getattr(target, "id", "_")) for target in targets)
    for name in names:
        if not name.startswith("_") and hasattr(found, name):
            yield f"{module}:{name}", getattr(found, name)


def _marked_lines(path: str, thing: object) -> Iterator[str]:
    """List a name. A class is listed with what it inherits from other classes of the package."""
    module, _, name = path.partition(":")
    if isinstance(thing, logging.Logger | TypeVar | ParamSpec) or name == "TYPE_CHECKING":
        return  # these are a module's own tools, and no constants
    yield " ".join([path, *_arguments(thing), *sorted(marks(importlib.import_module(module), name))])
    if not isinstance(thing, type):
        return
    ours = [each for each in thing.__mro__ if each.__module__.partition(".")[0] == "enforcer"]
    members = [*getattr(thing, "__members__", ()), *(member for each in ours for member in vars(each))]
    for member in dict.fromkeys(members):
        if member in SPECIAL or not member.startswith("_"):
            value = getattr(thing, member)
            if not inspect.ismemberdescriptor(value):
                yield " ".join([f"{path}.{member}", *_arguments(value), *sorted(marks(thing, member))])


def _arguments(thing: object) -> Iterator[str]:
    if not callable(thing) or isinstance(thing, Enum) or (isinstance(thing, type) and issubclass(thing, Enum)):
        return
    try:
        parameters = inspect.signature(thing).parameters.values()
    except ValueError:  # a type of the interpreter's own
        return
    by_keyword, by_place = False, [each for each in parameters if each.kind is each.POSITIONAL_ONLY]
    for each in parameters:
        if each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            continue
        if each.kind is each.KEYWORD_ONLY and not by_keyword:
            by_keyword = True
            yield "*"
        yield each.name + ("" if each.default is each.empty else "=")
        if by_place and each is by_place[-1]:
            yield "/"


if __name__ == "__main__":
    LIST.write_text("\n".join(merged(_lines(), recorded())) + "\n")
