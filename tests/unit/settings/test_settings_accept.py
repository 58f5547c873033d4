# SPDX-License-Identifier: GPL-2.0-or-later
"""[findings] accept as people and templates write it."""

import pytest

from enforcer import settings


@pytest.mark.parametrize(
    ("entry", "read"),
    [
        ("peer-silent: spare-1", "peer-silent:spare-1"),
        (" peer-silent :\tspare-1\xa0", "peer-silent:spare-1"),
        ("peer-silent ", "peer-silent"),
        ("rule-without-disk: a: b:", "rule-without-disk:a: b:"),
    ],
)
def test_blanks_around_code_and_subject_are_ignored(entry, read):
    found = settings.parse(f"[findings]\naccept = ['{entry}']")
    assert (found.findings.accept, found.warnings) == ((read,), ())


@pytest.mark.parametrize("entry", ["peer-unguarded:", "peer-unguarded :  "])
def test_an_empty_subject_loads_with_a_warning_at_its_line(entry):
    found = settings.parse(f"[findings]\naccept = [\n'alone',\n'{entry}']", "a.toml")
    (warning,) = found.warnings
    assert found.findings.accept == ("alone", "peer-unguarded:")
    assert str(warning).startswith('a.toml:4: "peer-unguarded:" has an empty subject')
