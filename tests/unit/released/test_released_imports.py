# SPDX-License-Identifier: GPL-2.0-or-later
"""A program that imports from a released version goes on working, wherever the modules lie now."""

from __future__ import annotations

import importlib
import inspect
import subprocess
import sys
from itertools import groupby
from operator import attrgetter
from pathlib import Path

import pytest

from enforcer.audit import reader, writer
from enforcer.old_paths import NOW_AT

LINES = (Path(__file__).parent / "released_names.txt").read_text().splitlines()
MODULES = [line for line in LINES if ":" not in line]
NAMES = {
    module: [line.partition(":")[2] for line in lines]
    for module, lines in groupby((line for line in LINES if ":" in line), key=lambda line: line.partition(":")[0])
}


@pytest.mark.thorough
@pytest.mark.parametrize("path", MODULES)
def test_every_released_module_is_found_by_its_path(path: str) -> None:
    module = importlib.import_module(path)
    now = NOW_AT.get(path.removeprefix("enforcer."))
    assert module.__name__ == (f"enforcer.{now}" if now else path)


@pytest.mark.parametrize("old", NOW_AT)
def test_an_old_path_leads_to_the_very_same_module(old: str) -> None:
    package, name = f"enforcer.{old}".rsplit(".", 1)
    today = importlib.import_module(f"enforcer.{NOW_AT[old]}")
    by_from = {}
    exec(f"import {package}.{name}\nfrom {package} import {name} as found", by_from)
    assert by_from["found"] is sys.modules[f"{package}.{name}"] is getattr(sys.modules[package], name) is today
    assert today.__spec__ is not None and today.__spec__.name == today.__name__


def test_a_module_that_never_was_is_still_missing() -> None:
    with pytest.raises(ModuleNotFoundError, match=r"^No module named 'enforcer\.cluster\.nothing'$"):
        importlib.import_module("enforcer.cluster.nothing")


def test_a_program_that_uses_no_old_path_does_not_load_the_table() -> None:
    code = "import sys, enforcer.cli.main; print('enforcer.old_paths' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "False\n"


@pytest.mark.parametrize("module", NAMES)
def test_released_names_take_the_arguments_that_they_took(module: str) -> None:
    found = importlib.import_module(module)
    for line in NAMES[module]:
        name, *arguments = line.split()
        thing = attrgetter(name)(found)
        if arguments or inspect.isroutine(thing):
            fits(thing, arguments)


def test_the_place_of_the_log_is_a_path_wherever_programs_take_it_from() -> None:
    assert reader.LOG == writer.LOG == Path("/var/log/enforcer/audit.jsonl")


def fits(thing: object, arguments: list[str]) -> None:
    """Bind arguments in every released way: all by their place, all by name, and as few as possible."""
    assert callable(thing)
    signature = inspect.signature(thing)
    before, _, after = " ".join(arguments).partition("*")
    by_place, by_keyword = before.split(), after.split()
    values = {argument.rstrip("="): object() for argument in (*by_place, *by_keyword)}
    placed = [values[argument.rstrip("=")] for argument in by_place]
    named = {argument.rstrip("="): values[argument.rstrip("=")] for argument in by_keyword}
    assert signature.bind(*placed, **named).arguments == values
    assert signature.bind(**values).arguments == values
    signature.bind(**{name: value for name, value in values.items() if f"{name}=" not in arguments})
