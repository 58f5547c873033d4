# SPDX-License-Identifier: GPL-2.0-or-later
"""doctor does not send its reader to doctor."""

from __future__ import annotations

from enforcer.cli.commands import doctor
from enforcer.model.findings import CODES, finding
from enforcer.util.errors import Hint


def test_only_the_findings_that_name_doctor_get_another_remedy() -> None:
    shown = doctor._findings_not_in_table([], [finding(code) for code in CODES])
    changed = {each.code for each in shown if each.remedy != CODES[each.code].remedy}
    assert changed == {code for code, known in CODES.items() if known.remedy == Hint.DOCTOR}
