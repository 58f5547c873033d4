# SPDX-License-Identifier: GPL-2.0-or-later
"""``make soak`` runs only the files that have not passed with today's inputs."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tools.test import soak as record
from tools.test.children import ROOT

pytestmark = pytest.mark.thorough

# The real runner and the real pytest, on another tree. The last case of the file "b" does what the test asks for.
RUNNER = """
import pathlib, sys
from tools.test import __main__ as test
from tools.test import children, soak, suites, tiers

children.ROOT = soak.ROOT = suites.ROOT = pathlib.Path(sys.argv[1])
tiers.SUITES = {"files": suites.pytest("tests", *sys.argv[2].split()), "program": suites.program("p")}
tiers.TIERS["soak"] = ("files", "program")
sys.exit(test.main(["soak", *sys.argv[3:]]))
"""
CASES = """
import os, pathlib, pytest, time
PAGE = "docs/{name}.md"

def test_first():
    open("ran", "a").write("{name}")

def test_last(request):
    if "{name}" == "b":
        exec(os.environ["B"])
"""


@pytest.fixture
def tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    monkeypatch.delenv("HYPOTHESIS_PROFILE", raising=False)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    files = {
        ".gitignore": "/.cache-*\n__pycache__\nran\n",
        "pytest.ini": "",
        "p.py": "open('ran', 'a').write('p')",
        "docs/b.md": "one",
        **{f"tests/test_{name}.py": CASES.format(name=name) for name in "abc"},
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


def soak(tree: Path, b: str = "", *words: str, code: int = 0, options: str = "") -> tuple[str, str]:
    """The names of the files that ran, and the whole output."""
    (tree / "ran").write_text("")
    command = [sys.executable, "-c", RUNNER, tree, options, *words]
    done = subprocess.run(command, cwd=ROOT, env=os.environ | {"B": b}, capture_output=True, text=True)
    assert done.returncode == code, done.stdout + done.stderr
    return "".join(sorted((tree / "ran").read_text())), done.stdout


@pytest.mark.parametrize("options", ["", "-p xdist -n 2"])
def test_a_changed_page_repeats_only_the_file_that_reads_it(tree: Path, options: str) -> None:
    assert soak(tree, options=options)[0] == "abcp"
    (tree / "README.md").write_text("new")
    ran, said = soak(tree, options=options)
    assert ran == "" and "3 files passed before" in said and said.endswith(" 0 failed\n")
    (tree / "docs/b.md").write_text("two")
    assert soak(tree, options=options)[0] == "b"


@pytest.mark.parametrize(
    ("b", "code", "left"),
    [
        ("os.kill(os.getpid(), 9)", 1, "bc"),
        ("os.kill(os.getppid(), 15); time.sleep(600)", 130, "bcp"),
        ("request.addfinalizer(lambda: 1 / 0)", 1, "b"),
        ("request.node.user_properties.append(('unjudged', '3 s instead of 2'))", 0, "b"),
    ],
)
def test_a_file_that_was_stopped_has_failed_or_was_not_judged_runs_again(tree: Path, b, code, left) -> None:
    soak(tree, b, code=code)
    assert soak(tree)[0] == left


def test_the_record_has_times_and_a_skipped_case_is_tried_until_it_passes(tree: Path) -> None:
    said = soak(tree, "time.sleep(0.2); pytest.skip()")[1]
    lines = Path(said.partition("to begin anew: rm ")[2].splitlines()[0]).read_text().splitlines()
    passed = json.loads(lines[1])
    assert (passed["suite"], passed["file"], passed["skipped"]) == (
        "files",
        "tests/test_b.py",
        ["tests/test_b.py::test_last"],
    )
    assert passed["seconds"] >= 0.2
    assert [soak(tree, "open('ran', 'a').write('s')")[0] for _ in range(2)] == ["s", ""]


def test_a_run_with_options_for_pytest_records_nothing(tree: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "none is recorded" in soak(tree, "", "--", "-k", "first")[1]
    assert not list(tree.glob(".cache-*/soak*"))
    monkeypatch.setenv("PYTEST_ADDOPTS", "-k first")
    assert not record.can_record([])


def add(tree: Path, file: str) -> None:
    record.Record(tree, "files").add(file, 1, [], pytest.fail)


def test_a_file_has_passed_only_in_its_own_suite_with_its_arguments_and_servers(tree: Path, monkeypatch) -> None:
    add(tree, "p.py")
    assert record.Record(tree, "files").passed("p.py") and not record.Record(tree, "other").passed("p.py")
    assert not record.Record(tree, "files", "--steps 900").passed("p.py")
    monkeypatch.setenv("LAB_ETCD", "/another/etcd")
    assert not record.Record(tree, "files").passed("p.py")


def test_a_file_whose_inputs_have_changed_during_the_run_is_not_recorded(tree: Path) -> None:
    running = record.Record(tree, "files")
    said = []
    (tree / "docs/b.md").write_text("two")
    for name in "ab":
        running.add(f"tests/test_{name}.py", 1, [], said.append)
    (tree / "docs/b.md").write_text("one")
    assert [name for name in "ab" if record.Record(tree, "files").passed(f"tests/test_{name}.py")] == ["a"]
    assert len(said) == 1 and "tests/test_b.py is not recorded" in said[0]


@pytest.mark.parametrize("damage", [b'{"suite": "fi', b"\xff\xff\n", b"[]\n", b'{"suite": 1}\n'])
def test_a_damaged_line_costs_no_other(tree: Path, damage: bytes) -> None:
    add(tree, "p.py")
    (file,) = tree.glob(".cache-*/*")
    file.write_bytes(file.read_bytes() + damage)
    add(tree, "tests/test_a.py")
    assert all(map(record.Record(tree, "files").passed, ("p.py", "tests/test_a.py")))


def test_a_record_that_cannot_be_written_is_named(tree: Path) -> None:
    (tree / f".cache-{os.geteuid()}").touch()
    said = []
    record.Record(tree, "files").add("p.py", 1, [], said.append)
    assert "p.py is not recorded" in said[0]
