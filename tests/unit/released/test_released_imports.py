# SPDX-License-Identifier: GPL-2.0-or-later
"""A program that imports from a released version goes on working, wherever the modules lie now."""

from __future__ import annotations

import importlib
import inspect
import pkgutil
import shlex
import subprocess
import sys
from argparse import ArgumentParser
from enum import Enum
from pathlib import Path

import pytest
from released_names import marks, merged, public_modules, recorded

import enforcer
from enforcer.audit import reader, writer
from enforcer.cli.arguments import parser as whole_parser
from enforcer.old_paths import NOW_AT

MODULES = [line for line in recorded() if ":" not in line]
# Names of 0.1.0 that 0.2.0 renamed or moved. After the arrow stands the name of today.
RENAMED = (Path(__file__).parent / "released_names_renamed.txt").read_text().splitlines()
VERBS_0_1 = "audit config doctor drain explain fence policy sanlock status version who witness"


def test_every_released_module_is_found_by_its_path() -> None:
    now_at = {f"enforcer.{old}": f"enforcer.{now}" for old, now in NOW_AT.items()}
    assert [path for path in MODULES if importlib.import_module(path).__name__ != now_at.get(path, path)] == []


def test_every_new_module_is_private() -> None:
    """A release freezes each public name. Begin the name of a new module or folder with an underscore."""
    assert sorted(set(public_modules(Path(enforcer.__file__).parent)) - set(MODULES)) == []


def test_an_underscore_makes_a_module_private_and_all_modules_in_a_folder(tmp_path: Path) -> None:
    for name in ("__init__", "a/__init__", "a/b", "a/_c", "a/_d/__init__", "a/_d/wiring", "_e"):
        file = tmp_path / f"pack/{name}.py"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    assert list(public_modules(tmp_path / "pack")) == ["pack", "pack.a", "pack.a.b"]


def test_recording_a_release_keeps_every_older_name_and_form() -> None:
    older = ["moved", "moved:f a", "stays", "stays:g a b", "stays:gone"]
    newer = ["stays", "stays:g a b= c="]
    assert merged(newer, older) == ["stays", "stays:g a b= c=", "stays:g a b", "stays:gone", "moved", "moved:f a"]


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


def test_every_released_name_is_imported_and_called_as_it_was() -> None:
    """It runs in a fresh interpreter, and takes old paths last, because they may put a missing method back."""
    check = "import test_released_imports as this; print(this._broken(this.recorded()), end='')"
    here = Path(__file__).resolve().parent
    program = f"import sys; sys.path.append({str(here)!r}); {check}"
    if broken := subprocess.check_output([sys.executable, "-c", program], cwd=here.parents[2], text=True):
        pytest.fail(broken, pytrace=False)


def _broken(lines: list[str]) -> str:
    """Say which of these lines do not hold, and why."""
    broken = []
    for line in lines:
        try:
            holds(line)
        except (ImportError, AttributeError, TypeError, ValueError, AssertionError) as error:
            broken.append(f"{line}: {error!r}")
    return "\n".join(broken)


@pytest.mark.parametrize("line", RENAMED, ids=lambda line: line.split()[0])
def test_a_renamed_name_of_0_1_is_the_object_of_today_and_takes_its_old_arguments(line: str) -> None:
    old, _, today = line.partition(" -> ")
    holds(old)
    if today:
        assert pkgutil.resolve_name(old.split()[0]) is pkgutil.resolve_name(today)


@pytest.mark.parametrize("name", VERBS_0_1.split())
def test_a_verb_of_0_1_has_its_summary_its_example_and_its_arguments(name: str) -> None:
    verb, parser = importlib.import_module(f"enforcer.cli.verbs.{name}"), ArgumentParser()
    verb.arguments(parser)
    program, typed, *rest = shlex.split(verb.EXAMPLE)
    assert (program, typed) == ("enforcer", name) and vars(parser.parse_args(rest))
    assert verb.SUMMARY in " ".join(whole_parser().format_help().split())


def test_the_command_line_has_the_socket_and_the_protocol_of_0_1() -> None:
    from enforcer.cli.client import SOCKET
    from enforcer.cli.verbs import Verb

    assert (SOCKET.parent, SOCKET.name) == (Path("/run/enforcer"), "control.sock")
    fits(Verb.run, ["self", "options", "output"])
    assert not hasattr(sys.modules["enforcer.cli.client"], "SOCKETS")


def holds(line: str) -> None:
    """Raise unless today's code has what one line of the list names."""
    path, *words = line.split()
    module, _, name = path.partition(":")
    owner = importlib.import_module(module)
    if not name:
        return
    outer, _, name = name.rpartition(".")
    owner = getattr(owner, outer) if outer else owner
    before, arguments = {word for word in words if word[0] == "@"}, [word for word in words if word[0] != "@"]
    assert before <= marks(owner, name), f"it is {sorted(marks(owner, name))} now"
    thing = getattr(owner, name)
    if arguments or before & {"@sync", "@async"} or ("@class" in before and has_own_arguments(thing)):
        fits(thing, arguments)


def has_own_arguments(kind: type) -> bool:
    """False for enums, and for classes that a type of the interpreter constructs."""
    return not issubclass(kind, Enum) and (inspect.isfunction(kind.__init__) or inspect.isfunction(kind.__new__))


def test_the_place_of_the_log_is_a_path_wherever_programs_take_it_from() -> None:
    assert reader.LOG == writer.LOG == Path("/var/log/enforcer/audit.jsonl")


def fits(thing: object, arguments: list[str]) -> None:
    """Bind arguments in every released way: all by their place, all by name, and as few as possible."""
    assert callable(thing)
    signature = inspect.signature(thing)
    before, _, after = " ".join(word for word in arguments if word != "/").partition("*")
    nameless = arguments.index("/") if "/" in arguments else 0
    by_place, by_keyword = before.split(), after.split()
    values = {argument.rstrip("="): object() for argument in (*by_place, *by_keyword)}
    placed = [values[argument.rstrip("=")] for argument in by_place]
    named = {argument.rstrip("="): values[argument.rstrip("=")] for argument in by_keyword}
    assert signature.bind(*placed, **named).arguments == values
    rest = dict(list(values.items())[nameless:])
    assert signature.bind(*placed[:nameless], **rest).arguments == values
    signature.bind(*placed[:nameless], **{name: value for name, value in rest.items() if f"{name}=" not in arguments})
