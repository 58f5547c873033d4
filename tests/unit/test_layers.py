# SPDX-License-Identifier: GPL-2.0-or-later
"""Imports go one way (docs/architecture.md), and what runs as root all day stands on the standard library alone."""

from __future__ import annotations

import ast
import functools
import graphlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "enforcer"
WITNESS = ROOT / "tools/shipped/witness"  # goes into the wheel too, as package data

# What each part may import besides itself and linux, the lowest layer. audit, cluster, kernel and storage know nothing
# of one another: what they have to say to each other is said in the words of the model, by the workflow.
MAY = {
    "": set(),
    "client": set(),
    "linux": set(),
    "model": set(),
    "policy": {"model"},
    "lost": {"model"},
    "settings": {"model", "policy", "lost"},
    "audit": {"model", "policy", "settings"},
    "health": {"model", "audit"},
    "history": {"model", "policy", "audit"},
    "cluster": {"model", "policy", "settings", "lost"},
    "kernel": {"model", "policy", "settings"},
    "storage": {"model", "policy", "settings"},
    "_next_boot": {"model", "policy", "settings", "storage"},
    "_hold": {"model", "policy", "storage", "_next_boot"},
    "_control_client": {"model", "audit"},
    "_command_log": {"model", "settings", "lost", "audit", "cluster", "_control_client"},
    "_planning": {
        "model",
        "policy",
        "settings",
        "audit",
        "history",
        "cluster",
        "storage",
        "uses",
        "_next_boot",
        "_control_client",
    },
    "uses": {"model", "storage", "cluster"},
    "umount": {"model", "storage", "uses", "cluster"},
    "ways_out": {"model", "policy", "settings", "lost", "cluster", "kernel", "storage"},
    "workflow": {"model", "policy", "settings", "lost", "audit", "cluster", "kernel", "storage"},
    "daemon": {
        "_command_log",
        "",
        "model",
        "policy",
        "settings",
        "lost",
        "revoker",
        "audit",
        "cluster",
        "kernel",
        "storage",
        "workflow",
        "health",
        "ways_out",
        "_next_boot",
        "_hold",
        "uses",
    },
    "keeper": {"", "model", "policy", "settings", "lost", "cluster", "kernel"},
    "install": {
        "_command_log",
        "model",
        "policy",
        "settings",
        "lost",
        "cluster",
        "kernel",
        "keeper",
        "client",
        "storage",
        "ways_out",
        "_next_boot",
        "_hold",
        "daemon",
        "health",
        "_control_client",
    },
    "revoker": {"", "model", "settings", "lost"},
    "boot": {"model", "audit", "install", "cli", "_next_boot", "_hold", "_control_client"},
    "chart": {"model", "policy", "settings", "cluster", "kernel", "install", "cli", "_next_boot", "_control_client"},
    "cli": {
        "_command_log",
        "",
        "client",
        "model",
        "policy",
        "settings",
        "lost",
        "audit",
        "health",
        "history",
        "install",
        "kernel",
        "cluster",
        "storage",
        "uses",
        "umount",
        "_planning",
        "_control_client",
        "ways_out",
        "_next_boot",
        "_hold",
    },
}
# What each folder of a part may import of the others. The files beside them serve all folders, and import none.
FOLDERS = {
    "cluster": {
        "etcd": set(),
        "external": set(),
        "filesystems": set(),
        "kubernetes": {"etcd"},  # HTTP, TLS, and how facts and times are written
        "manager": set(),
        "sanlock": {"etcd"},  # how facts and times are written
    },
    "workflow": {
        "_evidence": set(),
        "_outdated": {"disks"},
        "contents": set(),
        "disks": {"_evidence"},
        "inspection": set(),
        "leasing": {"_evidence", "disks", "reservations"},
        "pools": {"disks", "leasing"},
        "preparing": set(),
        "requests": {"_outdated", "disks", "leasing", "pools", "preparing", "reservations", "volumes"},
        "reservations": {"disks"},
        "volumes": {"disks", "leasing"},
    },
}
SMALL = {
    "settings": {
        "enforcer.policy.document",
        "enforcer.policy.fields",
        "enforcer.model.deadlines",
        "enforcer.model.findings",
        "enforcer.util.redact",
        "enforcer.model.places",
        "enforcer.settings.eviction",
        "enforcer.settings.lost",
    }
}  # the keeper loads it
LAZY = {
    ("_planning", "cluster"),
    ("_planning", "storage"),
    ("_planning", "uses"),
    ("cli", "kernel"),
    ("cli", "cluster"),
    ("cli", "storage"),
    ("cli", "uses"),
    ("cli", "umount"),
    ("audit", "elftools"),
    ("audit", "msgspec"),
    ("install", "tomlkit"),
    ("install", "yaml"),
}  # where it is needed: a broken part must not break the rest
THIRD_PARTY = {"cli": {"rich"}, "audit": {"elftools", "msgspec"}, "install": {"tomlkit", "yaml"}}
KEEPER_MIB, REVOKER_MIB = 30, 22
KEEPER = "enforcer.keeper.main, enforcer.keeper.duties"
REVOKER = "enforcer.revoker.main"

Import = tuple[str, bool]  # module, at import time


def part_of(file: Path) -> str:
    first = file.relative_to(PACKAGE).with_suffix("").parts[0]
    return "" if first == "__init__" else first


@functools.cache
def imports(file: Path) -> tuple[Import, ...]:
    """Every import of a file; one below ``if TYPE_CHECKING`` happens never and is left out."""

    def walk(node: ast.AST, top: bool) -> Iterator[Import]:
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.Import):
                yield from ((alias.name, top) for alias in child.names)
            elif isinstance(child, ast.ImportFrom):
                assert child.level == 0, f"{file}: imports are absolute"
                yield from ((f"{child.module}.{alias.name}", top) for alias in child.names)
            elif isinstance(child, ast.expr):  # it holds no statement
                continue
            elif not (isinstance(child, ast.If) and getattr(child.test, "id", "") == "TYPE_CHECKING"):
                inner = isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef)
                yield from walk(child, top and not inner)

    return tuple(walk(ast.parse(file.read_text()), True))


def part_imported(module: str) -> str | None:
    """The part of ours that a module belongs to, None for somebody else's."""
    first, *rest = module.split(".")
    if first != "enforcer":
        return None
    return rest[0] if rest and ((PACKAGE / rest[0]).is_dir() or (PACKAGE / f"{rest[0]}.py").exists()) else ""


FILES = sorted(PACKAGE.rglob("*.py"))


def wrong_imports(file: Path) -> Iterator[str]:
    """One sentence for each import of a file that breaks a rule."""
    part = part_of(file)
    for module, top in imports(file):
        target, outside = part_imported(module), module.split(".")[0]
        if target in (part, "linux") or (target is None and outside in sys.stdlib_module_names):
            continue
        if target is None and outside not in THIRD_PARTY.get(part, ()):
            yield f"{outside} is not of the standard library"
        if target is not None and target not in MAY[part]:
            yield f"{part} may not import {module}"
        if top and (part, outside if target is None else target) in LAZY:
            yield f"{module} is imported where it is needed, not before"
        if target is not None and part in SMALL and not module.startswith(tuple(SMALL[part])):
            yield f"{part} imports little, and not {module}"


def test_imports_go_one_way() -> None:
    assert [f"{file.relative_to(PACKAGE)}: {why}" for file in FILES for why in wrong_imports(file)] == []


@pytest.mark.parametrize("part", FOLDERS)
def test_imports_between_the_folders_of_a_part_go_one_way(part: str) -> None:
    folders = FOLDERS[part]
    assert {place.name for place in (PACKAGE / part).iterdir() if (place / "__init__.py").exists()} == set(folders)
    for file in (PACKAGE / part).rglob("*.py"):
        own = file.parent.name
        for module, _ in imports(file):
            names = module.split(".")
            if names[:2] == ["enforcer", part] and names[2] in folders and names[2] != own:
                assert names[2] in folders.get(own, ()), f"{file.relative_to(PACKAGE)} may not import {module}"


def circle(package: Path) -> list[str]:
    """Find modules of a package that import each other in a circle, also in a function or only for their types."""
    files = {
        ".".join(file.relative_to(package.parent).with_suffix("").parts).removesuffix(".__init__"): file
        for file in package.rglob("*.py")
    }

    def imported(file: Path) -> Iterator[str]:
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                names = (f"{node.module}.{alias.name}" for alias in node.names)
                yield from (name if name in files else str(node.module) for name in names)

    try:
        graphlib.TopologicalSorter({module: sorted(imported(file)) for module, file in files.items()}).prepare()
    except graphlib.CycleError as error:
        return error.args[1][::-1]  # each imports the next
    return []


def test_no_modules_import_each_other_in_a_circle() -> None:
    assert circle(PACKAGE) == []


@pytest.mark.parametrize(
    "back",
    ["import pack.one", "if TYPE_CHECKING:\n    from pack.one import One", "def late():\n    from pack import one"],
    ids=["at the top", "for types", "in a function"],
)
def test_a_circle_is_found_wherever_its_imports_stand(back: str, tmp_path: Path) -> None:
    package = tmp_path / "pack"
    package.mkdir()
    (package / "one.py").write_text("from pack.two import Two")
    (package / "two.py").write_text(back)
    assert set(circle(package)) == {"pack.one", "pack.two"}


def daemon_imports():
    """Each file of the daemon, with the path below ``enforcer.daemon`` of each name that it imports from there."""
    for file in (PACKAGE / "daemon").rglob("*.py"):
        for module, _ in imports(file):
            if module.startswith("enforcer.daemon."):
                yield file, module.split(".")[2:]


def test_a_feature_of_the_daemon_knows_only_itself_and_reporting_outside_its_wiring():
    folders = {place.parent.name for place in (PACKAGE / "daemon").glob("*/__init__.py")}
    assert {place.parent.name for place in (PACKAGE / "daemon").glob("*/wiring.py")} == folders - {"reporting"}
    wrong = [
        f"{file.relative_to(PACKAGE)} imports {'.'.join(path)}"
        for file, path in daemon_imports()
        if path[0] in {*folders, "core", "feature"} - {file.parent.name, "reporting"}
        if file.name not in ("wiring.py", "assembly.py") and path[-1] != "Start"  # the argument of put_together()
    ]
    assert wrong == []


def test_only_the_assembly_wires_features():
    assert {file.name for file, path in daemon_imports() if "wiring" in path} == {"assembly.py"}


@pytest.mark.parametrize("file", sorted(WITNESS.glob("*.py")), ids=lambda file: file.name)
def test_the_witness_shares_no_code_with_what_it_checks(file: Path) -> None:
    """Its programs import the standard library and BCC, the latter when it is needed; not us, nor each other."""
    for module, top in imports(file):
        first = module.split(".")[0]
        assert first in sys.stdlib_module_names or (first == "bcc" and not top), module


def test_nothing_of_us_imports_the_witness() -> None:
    """It is started as a program, by an interpreter of its own."""
    found = [(file, module) for file in FILES for module, _ in imports(file) if "witness" in module.split(".")]
    assert [(str(file.relative_to(PACKAGE)), module) for file, module in found] == []


def test_every_part_is_known() -> None:
    assert {part_of(file) for file in FILES} == set(MAY)


REPORT = """
third = {n.split(".")[0] for n, m in sys.modules.items() if "site-packages" in (getattr(m, "__file__", None) or "")}
rss = next(line.split()[1] for line in open("/proc/self/status") if line.startswith("VmRSS"))
print("third", *sorted(third - {"enforcer", "_distutils_hack"}))  # the latter is setuptools', in every environment
print("kib", rss)
"""


def after_importing(modules: str) -> dict[str, str]:
    code = f"import sys, {modules}{REPORT}"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    return {line.split(" ", 1)[0]: line.partition(" ")[2] for line in done.stdout.splitlines()}


@pytest.mark.thorough
@pytest.mark.parametrize(
    "modules", ["enforcer.daemon.main, enforcer.daemon.service", KEEPER, REVOKER, "enforcer.cli.main"]
)
def test_nothing_of_a_third_party_is_loaded(modules: str) -> None:
    assert after_importing(modules)["third"] == ""


@pytest.mark.thorough
@pytest.mark.parametrize(("modules", "mib"), [(KEEPER, KEEPER_MIB), (REVOKER, REVOKER_MIB)])
def test_what_is_locked_into_memory_is_small(modules: str, mib: int) -> None:
    assert int(after_importing(modules)["kib"]) < mib * 1024


@pytest.mark.thorough
@pytest.mark.parametrize(("url", "loaded"), [("http://10.0.0.1:2379", False), ("HTTPS://10.0.0.1:2379", True)])
def test_the_keeper_holds_openssl_in_memory_only_where_it_speaks_tls(url: str, loaded: bool) -> None:
    code = f"""
import sys
from enforcer.keeper import main
main._stay_small([{url!r}])
from enforcer.keeper import duties
print("_ssl" in sys.modules)
"""
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout.strip() == str(loaded)


@pytest.mark.thorough
def test_the_keepers_imports_stay_small() -> None:
    program = (
        "import sys; sys.modules['ssl'] = None\n"  # as the keeper does without TLS
        "import enforcer.keeper.duties\n"
        "heavy = ('http.client', 'sqlite3', 'hashlib', 'enforcer.stores.claims')\n"
        "print([m for m in heavy if m in sys.modules])\n"
        "print(next(l.split()[1] for l in open('/proc/self/status') if l.startswith('VmRSS')))\n"
    )
    heavy, rss_kib = subprocess.check_output([sys.executable, "-c", program], text=True).splitlines()
    assert heavy == "[]"
    assert int(rss_kib) < 22 * 1024
