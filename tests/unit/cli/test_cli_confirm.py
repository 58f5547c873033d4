# SPDX-License-Identifier: GPL-2.0-or-later
"""The yes/no question of all commands."""

from __future__ import annotations

import io
import sys

import pytest

from enforcer.frontend.output import Output


@pytest.mark.parametrize("typed", ["y\n", " YES \n", "yes", "no\nyes\n", "yesterday\n", "\n", ""])
def test_only_a_yes_in_the_first_line_agrees(typed: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO(typed))
    shown = io.StringIO()
    assert Output(shown).confirm("Do this?", choices="y/N") is (typed in ("y\n", " YES \n", "yes"))
    assert shown.getvalue() == "Do this? [y/N] "
