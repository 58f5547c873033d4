# SPDX-License-Identifier: GPL-2.0-or-later
"""What ``make bench`` does without a virtual machine: its choice of parts, and its arithmetic."""

from __future__ import annotations

import pytest

from tools.bench import __main__ as bench
from tools.bench import figures
from tools.bench.counting import Count
from tools.bench.figures import Figure
from tools.lab import prerequisites
from tools.scaling import volumes


@pytest.mark.parametrize(
    ("words", "parts"),
    [
        ("", list(bench.PARTS)),
        ("--no-machines", ["native", "pieces", "curves", "elapsed"]),
        ("--no-machines --no-curves", ["native", "pieces", "elapsed"]),
        ("--only volumes verdict", ["verdict", "volumes"]),
        ("--only counts native", ["native", "counts"]),
        ("--only elapsed idle --no-machines", ["elapsed"]),
    ],
)
def test_the_options_choose_the_parts(words: str, parts: list[str]) -> None:
    assert bench.chosen(bench.parser().parse_args(words.split())) == parts


@pytest.mark.parametrize(
    "words", ["--only everything", "--volumes 1", "--volumes many", "--rounds 0", "--rows all", "--latencies 0"]
)
def test_a_wrong_option_ends_before_anything_is_measured(words: str) -> None:
    with pytest.raises(SystemExit) as ended:
        bench.main(words.split())
    assert ended.value.code == 2


@pytest.mark.parametrize("words", ["", "--only counts", "--only peer", "--only elapsed"])
def test_a_missing_peer_is_named_before_anything_is_measured(
    words: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("shutil.which", lambda *_, **__: None)
    assert bench.main(words.split()) == 1
    out, err = capsys.readouterr()
    assert not out and "prerequisites bench" in err
    assert "lvm2-lockd" in prerequisites.SETS["bench"]


def test_a_turned_figure_has_the_inverse_ratio() -> None:
    turned = Figure("ours", 1, "s", "theirs", 4, "once", (0.2, 0.5)).turned()
    assert (turned.what, turned.counterpart, turned.ratio, turned.within) == ("theirs", "ours", 4, (2, 5))


def test_each_row_about_volumes_stands_beside_the_same_work() -> None:
    ours = {"all activated": 30.0, "at rest": 60.0, "lvcreate": 10.0}
    theirs = {"lvcreate": 2.0, "all activated": 10.0, "at rest": 10.0}
    assert {figure.what: figure.ratio for figure in volumes.beside(ours, 20, 3, "without", theirs)} == {
        "activating 20 volumes": 3,
        "the same, until the daemons are at rest": 6,
        "lvcreate": 5,
    }


def test_the_table_says_which_targets_are_missed() -> None:
    taken = [Figure("work", ours, "M", "theirs", 2, "", target=target) for ours, target in ((6, 3), (7, 3), (9, None))]
    assert list(figures.table(taken, "").columns[-1].cells) == ["3, reached", "3, missed", ""]


def test_a_count_less_its_pause_says_where_the_instructions_go() -> None:
    work = Count(110, {"enforcerd": 61, "enforcer-keeper": 3})
    pause = Count(10, {"enforcerd": 1, "enforcer-keeper": 3})
    assert str(work - pause) == "enforcerd 60.00 M, all else 40.00 M"
