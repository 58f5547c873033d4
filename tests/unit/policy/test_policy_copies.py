# SPDX-License-Identifier: GPL-2.0-or-later
"""The key ``copy`` of a rule."""

from __future__ import annotations

import pytest

from enforcer.policy.checks.lint import lint
from enforcer.policy.parse import parse
from enforcer.util.errors import EnforcerError

RULE = '[[rule]]\nid = "a"\non = ["mount", "swap", "write-open", "dm-load"]\n'
BY_LUN = 'match = { device = ["wwn-0x600a*"] }\n'
KEY = "copy = true\n"


def test_only_the_key_changes_the_digest_and_it_leaves_the_lease_of_a_pool():
    without, off, on = (parse(RULE + BY_LUN + line, "f") for line in ("", "copy = false\n", KEY))
    assert without.digest == off.digest != on.digest
    assert on.rules[0].copy and on.rules[0].pool_lease and lint(on) == []


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (RULE + 'copy = "yes"\n', "f:4: .*copy"),
        (RULE + KEY + 'verdict = "refuse"\n', 'f:4: .*"copy" has no effect'),
        (f'[[rule]]\nid = "a"\non = ["umount"]\n{KEY}on_umount = "report"\n', 'f:4: .*"copy" has no effect'),
    ],
)
def test_a_key_that_cannot_work_is_an_error_with_its_line(text, problem):
    with pytest.raises(EnforcerError, match=problem):
        parse(text, "f")


@pytest.mark.parametrize(
    ("match", "warning"),
    [
        ('transport = ["iscsi"]', "names no LUN"),
        ('device = ["*"]', "names no LUN"),
        ('device = ["wwn-*"]', "names no LUN"),
        ('device = ["wwn-0x600a*", "vg:data"]', "by vg:data, which fits their origins too"),
        ('device = ["wwn-0x600a*"], subject = { unit = "backup.service" }', "for every use"),
    ],
)
def test_a_rule_that_may_reach_the_origins_gets_a_warning(match, warning):
    text = f"{RULE}match = {{ {match} }}\n"
    assert lint(parse(text, "f")) == []
    (found,) = lint(parse(text + KEY, "f"))
    assert warning in str(found)
