# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer --help`` lists the verbs by task."""

from __future__ import annotations

import importlib
import re

import pytest

from enforcer.cli.arguments import VERBS, parser


def test_every_verb_is_in_exactly_one_group_and_status_is_first() -> None:
    groups = re.findall(r"^    [A-Z].*:\n((?:    .+\n)+)", parser().format_help(), re.MULTILINE)
    listed = re.findall(r"^    ([a-z]+)", "".join(groups), re.MULTILINE)
    assert len(groups) > 1 and listed[0] == "status"
    assert sorted(listed) == sorted(VERBS)


@pytest.mark.parametrize("columns", [50, 80])
def test_the_help_fits_the_terminal_and_cuts_no_summary(columns: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", str(columns))
    text = parser().format_help()
    assert max(map(len, text.splitlines())) <= columns
    assert [name for name, (summary, _, _) in VERBS.items() if f"{name} {summary}" not in " ".join(text.split())] == []


def test_the_bare_command_says_where_to_begin(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        parser().parse_args([])
    said = capsys.readouterr().err
    assert "enforcer status" in said and "enforcer --help" in said


@pytest.mark.parametrize("verb", VERBS)
def test_every_verb_leads_to_a_module_that_runs_it(verb):
    """The module is named by a string, which no type checker follows."""
    (verbs,) = (each for each in parser(verb)._actions if each.dest == "verb")
    name = verbs.choices[verb].get_default("verb") or verb
    assert callable(importlib.import_module(f"enforcer.cli.commands.{name}").run)
