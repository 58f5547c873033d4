# SPDX-License-Identifier: GPL-2.0-or-later
"""policy check, test and show: mistakes with file and line, cases that come out otherwise, rules in their order."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from cli_samples import printed

from enforcer import settings
from enforcer.cli.main import main
from enforcer.policy.editing import generate
from enforcer.util.errors import Exit


def test_policy_check_names_file_and_line(policy: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["policy", "check", str(policy)]) == 0
    assert "1 rule in 1 file," in printed(capsys)
    (policy / "60-bad.toml").write_text('[[rule]]\nid = "x"\non = ["mount"]\ncolour = "\\u001b[31m"\n')
    assert main(["policy", "check", str(policy)]) == Exit.NOT_CONFIGURED
    text = printed(capsys)
    assert "60-bad.toml:4: " in text and "\x1b" not in text
    assert main(["policy", "check", "--json", str(policy)]) == Exit.NOT_CONFIGURED
    assert json.loads(printed(capsys))["errors"][0]["line"] == 4
    assert main(["policy", "show", "--dir", str(policy)]) == Exit.NOT_CONFIGURED
    assert "60-bad.toml:4: " in capsys.readouterr().err


def test_without_a_place_the_policy_is_the_one_that_the_settings_name(policy, tmp_path, capsys, monkeypatch) -> None:
    file = tmp_path / "enforcer.toml"
    monkeypatch.setattr(settings, "DEFAULT_PATH", str(file))
    file.write_text(f'[paths]\npolicy_dirs = ["{policy}"]\n')
    assert main(["policy", "check", "--json"]) == 0
    assert [Path(name).parent for name in json.loads(printed(capsys))["files"]] == [policy]
    file.write_text("[paths")
    main(["policy", "check"])
    assert "policy_dirs is ignored" in capsys.readouterr().err


def test_a_place_without_a_policy_file_is_not_one_without_errors(
    policy: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    empty, others, none = tmp_path / "empty", tmp_path / "others", tmp_path / "none"
    empty.mkdir()
    others.mkdir()
    for name in ("50-site.conf", "10-san.toml.example", "README.md", ".50-hidden.toml"):
        (others / name).write_text("[[rule]]\n")
    for place, said in (
        (empty, "holds no policy file. Only NN-name.toml is read"),
        (others, "holds no policy file. Only NN-name.toml is read"),
        (none, "does not exist. "),
    ):
        for places in ([place], [policy, place]):
            assert main(["policy", "check", *map(str, places)]) == Exit.NOT_CONFIGURED
            assert printed(capsys).startswith(f"{place}: {said}")
        assert main(["policy", "check", "--json", str(place)]) == Exit.NOT_CONFIGURED
        assert json.loads(printed(capsys))["errors"][0]["file"] == str(place)
        assert main(["policy", "show", "--dir", str(place)]) == Exit.NOT_CONFIGURED
        assert f"{place}: {said}" in capsys.readouterr().err


def test_policy_check_notes_programs_that_this_node_would_not_run(
    policy: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    tell = tmp_path / "tell"
    tell.write_text("#!/bin/sh\n")
    tell.chmod(0o755)
    rule = f'[[rule]]\nid = "x"\non = ["mount"]\nprepare = [{{ run = "/none/ready" }}]\non_gone = ["{tell}"]\n'
    (policy / "60-tell.toml").write_text(rule)
    assert main(["policy", "check", "--json", str(policy)]) == Exit.OK
    notes = json.loads(printed(capsys))["notes"]
    assert [(note["line"], note["message"]) for note in notes if note["line"]] == [
        (1, "rule x: /none/ready cannot be found: No such file or directory, so it is not run here")
    ]
    tell.chmod(0o777)
    main(["policy", "check", str(policy)])
    assert f"note: {policy}/60-tell.toml:1: rule x: {tell} can be changed by users other than root" in printed(capsys)


def test_policy_test_reports_what_came_out_otherwise(
    policy: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cases = tmp_path / "cases.toml"
    head = '[[device]]\nname = "sdb"\nresources = ["wwn-1"]\n[[case]]\nname = "a LUN"\n'
    cases.write_text(
        head + 'intent = { kind = "mount", device = "sdb" }\nexpect = { verdict = "lease", rule = "san" }\n'
    )
    assert main(["policy", "test", str(cases), "--dir", str(policy)]) == 0
    assert "1 of 1 case comes out as expected" in printed(capsys)
    cases.write_text(head + 'intent = { kind = "mount", device = "sdb" }\nexpect = { verdict = "refuse" }\n')
    assert main(["policy", "test", str(cases), "--dir", str(policy)]) == 1
    assert "a LUN: verdict is" in printed(capsys)
    assert main(["policy", "test", "--json", str(cases), "--dir", str(policy)]) == 1
    assert json.loads(printed(capsys))["cases"][0]["passed"] is False


def test_policy_shows_rules_in_order_and_one_in_full(policy: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["policy", "show", "--dir", str(policy)]) == 0
    text = printed(capsys)
    assert "san" in text and "device=wwn-*" in text and "50-site.toml:1" in text
    assert main(["policy", "show", "san", "--dir", str(policy)]) == 0
    assert "rule san" in printed(capsys)
    assert main(["policy", "show", "nope", "--dir", str(policy)]) == 1


@pytest.mark.usefixtures("any_owner")
def test_check_says_that_on_deadline_has_no_effect(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "10-old.toml"
    file.write_text('[defaults]\non_deadline = "refuse"\n')
    assert main(["policy", "check", "--strict", str(file)]) == 0
    assert f"note: {file}:2: on_deadline has no effect" in capsys.readouterr().out
    file.write_text(generate.policy_text([], []))
    assert main(["policy", "check", str(file)]) == 0
    assert "on_deadline" not in capsys.readouterr().out
