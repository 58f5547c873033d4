# SPDX-License-Identifier: GPL-2.0-or-later
"""A long listing is the same without msgspec and takes few calls with it. A short one loads little."""

from __future__ import annotations

import csv
import io
import subprocess
import sys
from pathlib import Path

import pytest

from enforcer.audit.read.view import AuditRecord
from enforcer.cli.main import main
from enforcer.cli.viewer import columns
from tools.scaling.commands import write_log
from tools.scaling.first_uses import Work, _calls_counted

RUN = "import sys; {}; from enforcer.cli.main import main; main(); print(*sys.modules, file=sys.stderr)"


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_log(tmp_path_factory.mktemp("log"), megabytes=1.2)[-1]


def alone(command: str, log: Path, first: str = "pass") -> tuple[str, list[str]]:
    """Run a command in a process of its own. Returns its output, and the modules that it has loaded."""
    words = [sys.executable, "-c", RUN.format(first), *command.split(), "--file", str(log)]
    done = subprocess.run(words, capture_output=True, text=True, check=True)
    assert done.stdout, done.stderr
    return done.stdout, done.stderr.split()


@pytest.mark.parametrize("command", ["explain last", "audit -n 20"])
def test_a_short_answer_loads_neither_msgspec_nor_all_settings(log: Path, command: str) -> None:
    assert {"msgspec", "enforcer.settings", "enforcer.audit.read.line"}.intersection(alone(command, log)[1]) == set()


def test_a_long_listing_is_the_same_without_msgspec(log: Path) -> None:
    listed, modules = alone("audit --json", log)
    assert "msgspec" in modules
    assert listed == alone("audit --json", log, "sys.modules['msgspec'] = None")[0]


@pytest.mark.parametrize(("form", "most"), [("--json", 40), ("--csv", 80), ("--json -g .", 50)])
def test_a_record_takes_few_calls(log: Path, capsys: pytest.CaptureFixture[str], form: str, most: int) -> None:
    words, work = ["audit", *form.split(), "--file", str(log)], Work()
    main(words)  # the first run imports modules
    records = capsys.readouterr().out.count("\n")
    with _calls_counted(work):
        assert main(words) == 0
    assert work.calls < most * records


def test_each_cell_of_a_column_is_quoted_and_is_no_formula() -> None:
    cells = {"=1": "'=1", "": "", "  @a": "'  @a", 'a","b': 'a","b', "a=-1": "a=-1", "x\n+1": "x\\x0a+1", "-": "'-"}
    records = [AuditRecord.from_json({"node": text, "target": text}) for text in cells]
    written = "\n".join(columns.csv_lines(records, ["node", "target"]))
    assert list(csv.reader(io.StringIO(written))) == [[cell, cell] for cell in cells.values()]
