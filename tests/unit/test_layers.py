# SPDX-License-Identifier: GPL-2.0-or-later
"""Imports go one way (docs/architecture.md), and what runs as root all day stands on the standard library alone."""

from __future__ import annotations

import ast
import functools
import graphlib
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "enforcer"
WITNESS = ROOT / "tools/shipped/witness"  # goes into the wheel too, as package data
FILES = sorted(PACKAGE.rglob("*.py"))
SOURCES = [file.relative_to(ROOT) for top in ("enforcer", "tests", "tools") for file in (ROOT / top).rglob("*.py")]

# A folder imports only from those before it. One that is not listed is a part of the folder above it.
ORDER = """
client linux util model policy settings node audit health frontend kernel storage
cluster cluster.filesystems cluster.pacemaker
stores.http stores stores.external stores.etcd stores.kubernetes stores.sanlock
boot.fstab boot.hold boot.generator umount revoker keeper
daemon.base daemon.control daemon.devices daemon.usage daemon.checks daemon.reservations daemon.leases daemon.fencing
daemon.requests daemon.reporting daemon.named_leases daemon.takeovers daemon.lvm daemon.pools daemon.kubernetes
daemon.prepare daemon.judging daemon.config daemon.offline daemon.hotplug daemon.mounts daemon.claims daemon.contents
daemon.reconcile daemon.boot_hold daemon.homes daemon.standby daemon.leftovers daemon.space daemon.health daemon.status
daemon.wiring daemon install cli boot chart
"""
RANK = {folder: rank for rank, folder in enumerate(["", *ORDER.split()])}
FOR_SETTINGS = (  # the keeper loads them
    *("linux", "settings", "policy.document", "policy.fields", "util.redact"),
    *("model.deadlines", "model.findings", "model.guarantee", "model.default_paths"),
)
THIRD_PARTY = {"cli": {"rich"}, "frontend": {"rich"}, "audit": {"elftools", "msgspec"}, "install": {"tomlkit", "yaml"}}
LAZY = {  # imported where they are needed: a broken part must not break the rest
    "cli": {"cluster", "kernel", "storage", "stores", "umount"},
    "audit": THIRD_PARTY["audit"],
    "install": THIRD_PARTY["install"],
}
MOST_FILES = 27
KEEPER_MIB, REVOKER_MIB = 30, 22
KEEPER = "enforcer.keeper.main, enforcer.keeper.duties"
REVOKER = "enforcer.revoker.main"

Import = tuple[str, bool]  # module, at import time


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


def folder_of(*names: str) -> str:
    """Find the entry of ORDER for a path below ``enforcer``."""
    return next((folder for folder in (".".join(names[:2]), ".".join(names[:1])) if folder in RANK), "")


def wrong_imports(file: Path) -> Iterator[str]:
    """One sentence for each import of a file that breaks a rule."""
    path = file.relative_to(PACKAGE)
    part, own = path.parts[0], folder_of(*path.with_suffix("").parts)
    for module, top in imports(file):
        first, *names = module.split(".")
        if first == "enforcer":
            folder = folder_of(*names)
            first = folder.partition(".")[0]
            if RANK[folder] > RANK[own]:
                yield f"{own} may not import {module}"
            if part == "settings" and not ".".join(names).startswith(FOR_SETTINGS):
                yield f"settings imports little, and not {module}"
        elif first not in sys.stdlib_module_names and first not in THIRD_PARTY.get(part, ()):
            yield f"{first} is not of the standard library"
        if top and first in LAZY.get(part, ()):
            yield f"{module} is imported where it is needed, not before"


def test_imports_go_one_way() -> None:
    assert [f"{file.relative_to(PACKAGE)}: {why}" for file in FILES for why in wrong_imports(file)] == []


def test_the_order_has_each_part_and_each_folder_of_the_daemon() -> None:
    found = {".".join(file.relative_to(PACKAGE).parts[:-1][:2]) for file in FILES} | {"client"}
    assert {folder for folder in found if "." not in folder or folder.startswith("daemon.")} <= set(RANK) <= found


def test_no_folder_has_too_many_modules() -> None:
    sizes = Counter(str(file.parent) for file in SOURCES if file.stem not in ("__init__", "conftest"))
    del sizes["enforcer/cli/commands"]  # one for each command
    assert {folder: size for folder, size in sizes.items() if size > MOST_FILES} == {}


def test_only_modules_that_keep_their_paths_begin_with_an_underscore() -> None:
    found = {name for file in SOURCES for name in file.parts if name.startswith("_") and not name.startswith("__")}
    assert found == {"_gate_gone.py", "_off_boot.py", "_sanlock_name.py"}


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
        "heavy = ('http.client', 'sqlite3', 'hashlib', 'enforcer.stores.exclusion')\n"
        "print([m for m in heavy if m in sys.modules])\n"
        "print(next(l.split()[1] for l in open('/proc/self/status') if l.startswith('VmRSS')))\n"
    )
    heavy, rss_kib = subprocess.check_output([sys.executable, "-c", program], text=True).splitlines()
    assert heavy == "[]"
    assert int(rss_kib) < 22 * 1024
