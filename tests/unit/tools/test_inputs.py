# SPDX-License-Identifier: GPL-2.0-or-later
"""A test file's digest changes with its own inputs, and with nothing else."""

import os
import subprocess

import pytest

from tools.test.children import ROOT
from tools.test.inputs import Tree

CASE = "tests/vm/gate/test_it.py"
FILES = {
    ".gitignore": "*.o\n",
    CASE: '''"""Follows README.md."""
from lab_near import *
import lab_far
PAGE = ROOT / "docs" / "typed.md"
run(f"{python} -m tools.chaos --steps 1", "in_guest.py", f"docs/drill-{name}.md", "docs/monitoring")
''',
    "tests/vm/gate/lab_near.py": "def late():\n    from tools.test import used",
    "tests/unit/lab_far.py": 'PAGE = "docs/far.md"',
    "tools/model/__main__.py": "from enforcer.model import lease",
    "enforcer/model/lease.py": "from . import near",
}
INPUTS = """enforcer/daemon.py enforcer/model/near.py bpf/gate.c policy/README.md pyproject.toml tools/lab/agent.py
tools/test/used.py tools/chaos/plan.py tools/chaos/__main__.py tests/vm/conftest.py tests/vm/gate/in_guest.py
tests/simulation/records/ext4.json docs/typed.md docs/far.md docs/drill-cut.md docs/monitoring/alerts.yml
docs/man/enforcer.8"""
OTHERS = """README.md CHANGELOG.md docs/other.md tests/vm/gate/test_other.py tests/vm/seconds.toml
tests/vm/san/conftest.py tests/unit/test_docs.py tools/test/tiers.py tools/simulation/etcd.py built.o"""


@pytest.fixture(scope="module")
def changes(tmp_path_factory):
    """Edits one file, and says whether the digest of another has changed."""
    root = tmp_path_factory.mktemp("tree")
    for name, text in (dict.fromkeys(f"{INPUTS} {OTHERS}".split(), "") | FILES).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)

    def changed(start, command, **how):
        before = Tree(root).digest(start, **how)
        subprocess.run(command, shell=True, cwd=root, check=True)
        return Tree(root).digest(start, **how) != before

    return changed


def edit(name):
    return f"printf '\\n#' >>{name}"


@pytest.mark.parametrize("name", [CASE, "tests/vm/gate/lab_near.py", "tests/unit/lab_far.py", *INPUTS.split()])
def test_product_lab_helpers_and_named_pages_are_inputs(changes, name):
    assert changes(CASE, edit(name))


@pytest.mark.parametrize("name", OTHERS.split())
def test_other_pages_tests_and_tools_are_not(changes, name):
    assert not changes(CASE, edit(name))


def test_names_and_modes_count_but_neither_times_nor_a_commit(changes):
    for command in ("touch bpf/new", "chmod +x bpf/new", "mv bpf/new bpf/newer", "rm bpf/newer"):
        assert changes(CASE, command)
    git = "git -c user.name=a -c user.email=a@localhost"
    assert not changes(CASE, f"touch -d @0 bpf/gate.c && git init -q && git add . && {git} commit -qm One")


def test_a_unit_test_may_read_anything(changes):
    assert changes("tests/unit/test_docs.py", edit("README.md"))


def test_the_model_depends_on_the_modules_that_it_imports(changes):
    model = "tools/model/__main__.py"
    assert changes(model, edit("enforcer/model/near.py"), only_imports=True)
    assert not changes(model, edit("enforcer/daemon.py"), only_imports=True)


@pytest.mark.thorough
def test_in_this_project_the_readme_repeats_no_guest_and_a_typed_page_its_own(tmp_path):
    for name in ("tests", "tools", "docs", "README.md"):
        subprocess.run(["cp", "-r", ROOT / name, tmp_path], check=True)
    (tmp_path / ".gitignore").write_text("__pycache__\n")
    folders = ("vm/*", "chaos", "cluster")
    files = [os.path.relpath(file, ROOT) for each in folders for file in ROOT.glob(f"tests/{each}/test_*.py")]
    before = Tree(tmp_path)
    for page in ("README.md", "docs/takeover.md"):
        (tmp_path / page).write_text("changed")
    after = Tree(tmp_path)
    repeated = [file for file in files if before.digest(file) != after.digest(file)]
    packs_the_manual = "tests/vm/systems/test_rebuild.py"  # into a package of the last release
    assert len(files) > 100 and {*repeated} == {"tests/vm/fencing/test_takeover_page.py", packs_the_manual}
