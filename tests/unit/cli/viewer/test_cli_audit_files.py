# SPDX-License-Identifier: GPL-2.0-or-later
"""audit on a file of two nodes, on a log that is empty after its rotation, and on a torn line."""

from __future__ import annotations

import gzip
import json
import re
import shutil
from pathlib import Path

import pytest
from lab_day import ONE, RELEASED, TWO

from enforcer.audit.chain import digest
from enforcer.cli.main import main

TORN = RELEASED / "0.2.0/log/audit.jsonl"


def shown(capsys: pytest.CaptureFixture[str], log: Path, words: str = "") -> str:
    main(["audit", *words.split(), "--file", str(log)])
    return capsys.readouterr().out


@pytest.mark.parametrize("words", ["", "-n 1", "-r", "--node node-2", "--columns +uid"])
@pytest.mark.parametrize("how", ["joined", "packed", "beside"])
def test_the_table_of_two_nodes_has_the_node_column(how: str, words: str, tmp_path: Path, capsys) -> None:
    log = tmp_path / "audit.jsonl"
    both = ONE.read_bytes() + TWO.read_bytes()
    log.write_bytes({"joined": both, "packed": gzip.compress(both), "beside": ONE.read_bytes()}[how])
    if how == "beside":
        shutil.copy(TWO, tmp_path / "audit.jsonl.node-2")
    assert shown(capsys, log, words).split()[:2] == ["time", "node"]


def test_the_table_of_one_node_has_none(tmp_path: Path, capsys) -> None:
    (tmp_path / "log.gz").write_bytes(gzip.compress(ONE.read_bytes()))
    assert shown(capsys, tmp_path / "log.gz").split()[:2] == ["time", "event"]


@pytest.mark.parametrize("empty", [1, 2])
@pytest.mark.parametrize("beside", [False, True])
def test_an_empty_log_ends_where_its_rotated_file_does(empty: int, beside: bool, tmp_path: Path, capsys) -> None:
    names = ["audit.jsonl.1", "audit.jsonl"][-empty:]
    shutil.copy(ONE, tmp_path / f"audit.jsonl.{empty}")
    for name in names:
        (tmp_path / name).touch()
    if beside:
        shutil.copy(TWO, tmp_path / "audit.jsonl.node-2")
    files = json.loads(shown(capsys, tmp_path / "audit.jsonl", "--verify --json"))["files"]
    ends = {Path(file["file"]).name: file["last_digest"] for file in files}
    assert ends["audit.jsonl"] == digest(ONE.read_bytes().splitlines()[-1])
    assert ends.keys() >= set(names)


@pytest.mark.parametrize(
    "words", ["", "--csv", "--verify", "summary --since 2020-01-01", "timeline --since 2020-01-01"]
)
def test_a_torn_line_is_never_counted_as_no_loss(words: str, capsys) -> None:
    said = shown(capsys, TORN, words)
    assert re.search("damaged|1 gap", said)
    assert not re.search(r"\b0 (lost|records)", said)


def test_json_reads_the_rotated_files_and_a_torn_line_fails_the_timeline(tmp_path: Path, capsys) -> None:
    log = tmp_path / "audit.jsonl"
    shutil.copy(ONE, tmp_path / "audit.jsonl.1")
    log.touch()
    assert shown(capsys, log, "--json")
    for torn, status in (("", 0), ('{"schema":1,"se\n', 1)):
        log.write_text(torn + ONE.read_text().splitlines(keepends=True)[-1])
        assert main(["audit", "timeline", "--since", "2020-01-01", "--file", str(log)]) == status
