# SPDX-License-Identifier: GPL-2.0-or-later
"""A daemon survives new files on its disk: no verdict, cut or eviction imports a module of ours."""

from __future__ import annotations

import ast
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from enforcer.daemon import assembly, signals
from enforcer.daemon.config import backends
from enforcer.daemon.requests.stages import manager_stage
from enforcer.keeper import duties
from enforcer.revoker import serving
from enforcer.settings import readers
from enforcer.umount.users import managers
from tools.packaging.bpf import ROOT

#: The functions that may import late. Those named ``wiring`` and ``backends`` run only at the start.
ALLOWED = (
    duties.Keeper.run,  # these three begin the session, at the start
    duties.Keeper._make_session,
    duties.Keeper._keep_session,
    readers._read_codes,  # for the settings
    manager_stage.present_peers,  # only with Pacemaker's view, which has loaded that module
    managers.configured,  # a query for people
)
LOAD = """
import importlib, json, sys
for name in sys.argv[1:]:
    importlib.import_module(name)
print(json.dumps({name: module.__file__ for name, module in sys.modules.items() if name.startswith("enforcer")}))
"""


def late_imports(file: Path, loaded: dict[str, str], *, is_wiring: bool) -> Iterator[tuple[str, str]]:
    """Yield each function with each module that it would load. The inner functions of a wiring run later."""
    text = file.read_text()
    if "    from enforcer" not in text and "    import enforcer" not in text:
        return
    tree = ast.parse(text)
    for function in ast.walk(tree):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef) and not (is_wiring and function in tree.body):
            for name in (name for node in ast.walk(function) for name in modules_of(node)):
                if name.startswith("enforcer") and name not in loaded:
                    yield function.name, name


def modules_of(node: ast.AST) -> list[str]:
    if isinstance(node, ast.ImportFrom) and node.module:
        inner = (f"{node.module}.{alias.name}" for alias in node.names)
        return [node.module, *(name for name in inner if (ROOT / f"{name.replace('.', '/')}.py").exists())]
    return [alias.name for alias in node.names] if isinstance(node, ast.Import) else []


@pytest.mark.parametrize("program", [(signals, assembly), (duties,), (serving,)], ids=["daemon", "keeper", "revoker"])
def test_a_running_program_has_loaded_all_that_it_needs(program) -> None:
    command = [sys.executable, "-c", LOAD, *(module.__name__ for module in program)]
    loaded = json.loads(subprocess.check_output(command, cwd=ROOT))
    allowed = {(function.__module__, function.__name__) for function in ALLOWED}
    late = [
        f"{module}.{function} imports {name}"
        for module, file in loaded.items()
        for function, name in late_imports(
            Path(file), loaded, is_wiring=module == backends.__name__ or "wiring" in module.split(".")
        )
        if (module, function) not in allowed
    ]
    assert late == []
