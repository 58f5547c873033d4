# SPDX-License-Identifier: GPL-2.0-or-later
"""What programs of others may import: each module in a line, and below it each of its names with the arguments.

A line is ``module``, or ``module:name only-by-place / argument optional= * only-by-keyword``. make_samples.py makes the
list of a released version with that version itself.

The list of 0.1.0 has the names of a few packages. From 0.2.0 on it has those of all modules, and a line may end with
marks such as ``@async``, which say how the name is used.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import logging
from collections.abc import Iterator
from enum import Enum
from functools import cached_property
from pathlib import Path
from typing import ParamSpec, TypeVar

import enforcer

PACKAGES = ("audit", "model", "policy", "settings")  # whose names others may use
STORES = {  # the contract of a lease store, and what its conformance suite imports
    "cluster.store", "cluster.view", "cluster.etcd_http", "cluster.etcd_store", "cluster.external_protocol",
    "cluster.external_store", "cluster.sanlock_area", "cluster.sanlock_store", "cluster.sqlite_store",
}  # grouped by meaning  # fmt: skip
SPECIAL = {  # methods that a program calls by syntax
    "__call__", "__enter__", "__exit__", "__aenter__", "__aexit__", "__iter__", "__aiter__", "__next__", "__len__",
    "__contains__", "__getitem__", "__setitem__", "__bool__",
}  # grouped by meaning  # fmt: skip


def lines(*, everything: bool = False) -> Iterator[str]:
    """The whole list, of the version that is imported. ``everything``: in the form that 0.2.0 began."""
    root = Path(next(iter(enforcer.__path__)))
    for file in sorted(root.rglob("*.py")):
        path = ".".join(file.relative_to(root).with_suffix("").parts).removesuffix("__init__").rstrip(".")
        if path.partition(".")[0] == "_released":  # the older lists have these names, under their released paths
            continue
        module = f"enforcer.{path}".rstrip(".")
        yield module
        if everything:
            yield from (line for name, thing in _names(module) for line in _marked_lines(name, thing))
        elif path.split(".")[0] in PACKAGES or path in STORES:
            yield from (line for name, thing in _names(module) for line in _lines(name, thing))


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


def _lines(path: str, thing: object) -> Iterator[str]:
    yield " ".join([path, *_arguments(thing)])
    if isinstance(thing, type):
        for name in thing.__members__ if issubclass(thing, Enum) else vars(thing):
            value = getattr(thing, name)
            if not name.startswith("_") and not inspect.ismemberdescriptor(value):  # a field: the class's line has it
                yield " ".join([f"{path}.{name}", *_arguments(value)])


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
