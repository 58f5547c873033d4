# SPDX-License-Identifier: GPL-2.0-or-later
"""policy promote --all on a generated policy that an editor or a formatter has saved again."""

import json
import re
import textwrap

import pytest
from lab_machine import A, C, D, three_luns
from test_promote_all import Site

from enforcer.policy import parse
from enforcer.policy.editing import generate
from enforcer.policy.rules import RULE_USES

KEPT = {
    "crlf": lambda text: text.replace("\n", "\r\n"),
    "bom": lambda text: "\ufeff" + text,
    "no last line end": lambda text: text.replace("\n", "\r\n").rstrip(),
    "indented": lambda text: textwrap.indent(text, "\t"),
}
OTHERS = {
    "mixed": lambda text: text.replace("\n", "\r\n", 9),
    "formatted": lambda text: re.sub(" +", " ", text).replace("[[rule]]", "[[ rule ]]").replace('"audit"', "'audit'"),
    "sorted": lambda text: text.replace(json.dumps(RULE_USES), json.dumps(sorted(RULE_USES), indent=2)),
    "tables": lambda text: re.sub(r"(?s)match = \{ (.*?) \}", r"[rule.match]\n\1", text).replace("\n", " \n"),
}


@pytest.fixture
def node(tmp_path, monkeypatch, daemon):
    return three_luns(Site(tmp_path / "one", monkeypatch, daemon)).set_up()


def test_the_result_is_the_same_and_keeps_the_form(node):
    before, report, after = node.file.read_text(), node.promote(), node.file.read_text()
    for name, save in (KEPT | OTHERS).items():
        node.file.write_bytes(save(before).encode())
        assert node.promote() == report, name
        assert name not in KEPT or node.file.read_bytes().decode() == save(after), name
        node.file.write_bytes(save(after).encode())
        assert node.promote()["files"] == [], name


def test_luns_that_are_reported_as_added_are_in_a_file_that_ended_with_its_defaults(node):
    node.policy(generate.policy_text([], []).partition("# No disk")[0].rstrip())
    assert node.promote()["added"] == [A, C, D]
    assert [rule.match.device for rule in node.installed().rules] == [(A, C, D)]
    assert node.installed().defaults == parse.parse(generate.LEASE_DEFAULTS).defaults
