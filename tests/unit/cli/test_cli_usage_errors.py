# SPDX-License-Identifier: GPL-2.0-or-later
"""What people mistype gets the answer that helps."""

from __future__ import annotations

import subprocess
import sys

import pytest
from lab_day import DAY, ONE, ROOT, enforcer


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("typed", "code", "told"),
    [
        ("stauts", 2, "did you mean status?"),
        ("--sock /x --deb stauts", 2, "did you mean status?"),
        ("--help stauts", 0, "usage: enforcer "),
        ("policy --socket=check chek", 2, "did you mean check?"),
        ("audit --hodler x", 2, "did you mean --holder?"),
        ("audit --jsno", 2, "did you mean --json?"),
        ("policy chek", 2, "did you mean check?"),
        ("policy check --strcit", 2, "usage: enforcer policy check"),
        ("audit --sicne 2h", 2, "did you mean --since?"),
        ("audit --effect refused", 2, "did you mean refuse?"),
        ("audit sumary", 2, "did you mean summary?"),
        ("audit ready", 2, "enforcer audit ready RULE"),
        ("audit summary -f", 2, "--follow cannot be used with summary"),
        ("audit -n -5", 2, "'-5' is not a count"),
        ("audit --until soon", 2, "--until 'soon' is not a time"),
        ("audit --since 1h --until 2h", 2, "before --since"),
        ("audit --columns tiem", 2, "did you mean time?"),
        ("audit --rule nope", 0, "no record fits --rule nope; the latest records have db"),
        ("audit --holder node2", 0, "did you mean node-2?"),
        ("audit timeline nope", 1, "no record is about nope"),
        ("audit ready webb", 1, "did you mean web?"),
        ("help", 0, "usage: enforcer "),
        ("help policy replay", 0, "usage: enforcer policy replay"),
        ("--debug help policy replay", 0, "usage: enforcer policy replay"),
        ("--socket help help audit", 0, "usage: enforcer audit"),
        ("policy help replay", 0, "usage: enforcer policy replay"),
        ("hlep", 2, "did you mean help?"),
        (f"config check --config {ONE}", 6, "is not TOML"),
        (f"config check --config {ONE} {ONE}", 2, "not allowed with"),
        (f"--socket /nonexistent top --file {ONE} --file {ONE}", 2, "one log"),
        (f"policy check --dir {DAY}", 0, "4 rules"),
        (f"policy show {DAY}", 0, "no-9p"),
    ],
)
def test_a_command(typed, code, told):
    said = enforcer(*typed.split(), *(("--file", ONE) if typed.startswith("audit") else ()))
    assert said.code == code and told in said.out + said.err, said


@pytest.mark.parametrize(
    ("verb", "text", "told"),
    [
        ("config", "[store]\nttl = 30", 'Write "30s"'),
        ("config", '[store]\nttl = 300\nrenew = "60s"', 'Write "300s"'),
        ("config", '[store]\nkind = "etcd"\nendpoints = 2379', "a list"),
        ("policy", '[[rule]]\nid = "a"\non = "mount"\nerrno = "EFOO"', "Use EBUSY, EPERM"),
        ("policy", '[[rule]]\nid = "a"\non = "mount"\nerrno = "erofs"', '"EROFS"'),
    ],
)
def test_one_error_in_a_file_is_reported_once(tmp_path, verb, text, told):
    (tmp_path / "file").write_text(text)
    said = enforcer(verb, "check", tmp_path / "file")
    (line,) = [line for line in (said.out + said.err).splitlines() if "file:" in line]
    assert told in line


def test_a_disk_that_is_not_there_is_no_disk_error(tmp_path):
    assert "check the name" in enforcer("sanlock", "init", tmp_path / "nope").err


def test_a_page_is_not_written_over_a_log(tmp_path):
    (log := tmp_path / "log").write_bytes(ONE.read_bytes())
    assert enforcer("audit", "--html", log, "--file", ONE).code == 2 and log.read_bytes() == ONE.read_bytes()


@pytest.mark.parametrize("name", ["log", "no-directory-yet/log"])
def test_following_a_log_that_is_not_there_reports_that_and_gets_it_when_it_comes(tmp_path, name):
    log = tmp_path / name
    words = [sys.executable, "-m", "enforcer.cli.main", "audit", "-f", "--file", log]
    with subprocess.Popen(words, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as child:
        try:
            assert "there is no audit log" in child.stdout.readline()
            log.parent.mkdir(exist_ok=True)
            log.write_bytes(ONE.read_bytes())
            assert any("REFUSE" in line for line in child.stdout)
        finally:
            child.kill()
