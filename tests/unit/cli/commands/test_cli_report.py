# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer report`` writes one file that tells all and betrays no secret."""

import json
import re
import shlex

import pytest
from hypothesis import given
from hypothesis import strategies as st
from lab_day import REPLIES, answer, enforcer, log_of, records

from enforcer import __version__
from enforcer.cli.commands import report
from enforcer.cli.commands.report import _read_toml
from enforcer.cli.redaction import Redactor
from enforcer.util.redact import LEFT_OUT

SETTINGS = """
[store]
kind = "external"
command = ["/opt/store", "-p", "S3CRET-argument"]
[paths]
log_dir = "{0}"
policy_dirs = ["{0}/policy.d"]
[fencing.node-2]
agent = "fence_ipmilan"
options = {{ ip = "192.0.2.2", password = "S3CRET \\"fence\\" ä" }}
"""
RULE = """
[[rule]]
id = "san"
on = ["mount"]
match = { device = ["wwn-*"] }
prepare = [{ run = ["/opt/open", "{source}", "S3CRET-step"] }]
"""


@pytest.fixture
def site(tmp_path):
    (tmp_path / "policy.d").mkdir()
    (tmp_path / "policy.d/10-san.toml").write_text(RULE)
    config = tmp_path / "enforcer.toml"
    config.write_text(SETTINGS.format(tmp_path))
    config.chmod(0o600)
    return config


@pytest.fixture
def quick(monkeypatch):
    monkeypatch.setattr(report, "_run_command", lambda command: (0, "fine"))


def parts_of(file):
    found = re.split(r"^== (\w+)", file.read_text(), flags=re.MULTILINE)
    return dict(zip(found[1::2], found[2::2], strict=True))


@pytest.mark.thorough
def test_the_report_has_every_part_and_no_secret(site, daemon, tmp_path):
    said = ('the agent said: S3CRET "fence" ä is wrong', "/opt/open /dev/sdb S3CRET-step failed", "the last one")
    log_of([{**records()[0], "seq": n, "reason": reason} for n, reason in enumerate(said, 1)], tmp_path / "audit.jsonl")
    daemon.replies = {"status": {**REPLIES["status"], "node": "password=S3CRET-of-the-daemon"}}
    told = answer("report", "--config", site, "--output", tmp_path / "r.txt", socket=daemon.path)
    parts = parts_of(tmp_path / "r.txt")
    assert list(parts) == [part["name"] for part in told["parts"]]
    assert __version__ in parts["versions"] and "prerequisite" in parts["doctor"] and "enforcing" in parts["status"]
    assert json.loads(parts["settings"])["settings"]["store"]["command"] == ["/opt/store", LEFT_OUT]
    assert "counters" in parts["status"]
    assert "san" in parts["policy"] and parts["selftest"].startswith(" (exit status")
    reasons = [json.loads(line)["reason"] for line in parts["records"].strip().splitlines()]
    assert reasons == [f"the agent said: {LEFT_OUT} is wrong", f"/opt/open {LEFT_OUT}", "the last one"]
    assert "S3CRET" not in (tmp_path / "r.txt").read_text()
    assert (tmp_path / "r.txt").stat().st_mode & 0o777 == 0o600


@pytest.mark.thorough
def test_broken_settings_and_no_daemon_still_give_a_report(site, tmp_path, monkeypatch):
    site.write_text(site.read_text() + "[store\n")
    monkeypatch.chdir(tmp_path)
    said = enforcer("--socket", "none", "report", "--config", site.name)
    (file,) = tmp_path.glob("enforcer-report-*.txt")
    assert said.code == 0 and file.name in said.out and re.search("failed: .*status, settings", said.out)
    assert '"line": 11' in parts_of(file)["settings"] and "S3CRET" not in file.read_text()


def test_the_secrets_of_a_broken_file_are_left_out_too(site, tmp_path, monkeypatch):
    site.write_text(site.read_text() + "[store\n")
    monkeypatch.setattr(report, "_run_command", lambda command: (0, 'S3CRET "fence" ä\n/opt/store -p S3CRET-argument'))
    enforcer("report", "--config", site, "--output", tmp_path / "r.txt")
    assert parts_of(tmp_path / "r.txt")["journal"].strip() == f"{LEFT_OUT}\n/opt/store {LEFT_OUT}"


def test_a_part_that_hangs_or_is_not_installed_says_so(monkeypatch):
    assert report._run_command(["/nonexistent"]) == (None, "/nonexistent: No such file or directory")
    monkeypatch.setattr(report, "PART_TIMEOUT_S", 0.01)
    assert report._run_command(["sleep", "2"]) == (None, "it has not ended within 0.01 s, and may still run")


def test_no_file_is_overwritten_and_no_link_is_followed(site, quick, tmp_path):
    (tmp_path / "link").symlink_to(tmp_path / "elsewhere")
    for there in (site, tmp_path / "link"):
        said = enforcer("report", "--output", there)
        assert said.code == 1 and f"{there} exists" in said.err
    assert "[store]" in site.read_text() and not (tmp_path / "elsewhere").exists()


def test_ctrl_c_leaves_no_file(site, tmp_path, monkeypatch):
    def interrupted(command):
        raise KeyboardInterrupt

    monkeypatch.setattr(report, "_run_command", interrupted)
    assert enforcer("report", "--config", site, "--output", tmp_path / "r.txt").code == 130
    assert not (tmp_path / "r.txt").exists()


def test_the_password_of_the_store_is_left_out_and_escapes_stay_text(tmp_path, monkeypatch):
    (tmp_path / "pw").write_text("S3CRET\n")
    (tmp_path / "e.toml").write_text(f'[store]\npassword_file = "{tmp_path}/pw"\n')
    monkeypatch.setattr(report, "_run_command", lambda command: (0, "login as root with S3CRET\x1b[2J"))
    enforcer("report", "--config", tmp_path / "e.toml", "--output", tmp_path / "r.txt")
    assert parts_of(tmp_path / "r.txt")["journal"].strip() == f"login as root with {LEFT_OUT}\\x1b[2J"


@pytest.mark.parametrize(
    "text",
    [
        "mount -o user=a,password=S3CRET,ro",
        "name=admin,secret=S3CRET",
        "user=name%S3CRET,ro",
        "password=a,,S3CRET,ro",
        "https://root:a/S3CRET@192.0.2.1/",
        "tool --password S3CRET --all",
        "tool --api-key='a S3CRET'",
        'passwd = "a S3CRET"',
        "https://root:S3CRET@192.0.2.1/",
        "//root:a@S3CRET@server/share",
        "Authorization: Bearer S3CRET0123456789",
        "-----BEGIN EC PRIVATE KEY-----\nS3CRET\n-----END EC PRIVATE KEY-----",
        json.dumps({"said": "-----BEGIN PRIVATE KEY-----\nS3CRET"}),
    ],
)
def test_the_form_of_a_secret_is_enough(text):
    assert "S3CRET" not in Redactor([]).redact(text) and LEFT_OUT in Redactor([]).redact(text)


@pytest.mark.parametrize("text", ["held under token 25", '{"token": 25}', "password_file names /etc/pw", "//a/b@c"])
def test_ordinary_text_stays(text):
    assert Redactor([]).redact(text) == text


@pytest.mark.parametrize(
    ("document", "text"),
    [
        ({"command": ["/opt/store -p S3CRET"]}, json.dumps({"command": ["/opt/store -p S3CRET"]})),
        ({"command": "store\t-p S3CRET"}, "command = 'store\t-p S3CRET'"),
        ({"run": ["sshpass", "-p", "S3CRET", "{source}"]}, "sshpass -p S3CRET /dev/sdb failed"),
        ({"options": {"hexadecimal_kg": "S3CRET"}}, "the key S3CRET"),
    ],
)
def test_a_secret_goes_however_the_file_spells_it(document, text):
    assert "S3CRET" not in Redactor([document]).redact(text)


def test_a_command_over_several_lines_of_a_broken_file_is_learnt(tmp_path):
    (tmp_path / "a.toml").write_text('[store\ncommand = [\n  "/opt/store", # ours\n  "S3]CRET",\n]\n')
    assert "CRET" not in Redactor(_read_toml(tmp_path / "a.toml")).redact("/opt/store S3]CRET failed")


@given(st.text(st.characters(codec="utf-8", exclude_characters="\n"), max_size=20), st.integers(0, 40))
def test_no_argument_of_a_command_shows_however_it_is_quoted_or_cut(word, cut):
    command = ["/opt/store", f"{word}S3CRET", "S3CRET"]
    redaction = Redactor([{"store": {"command": command}}])
    for text in (shlex.join(command), " ".join(command), shlex.join(command)[: 11 + cut] + "…"):
        assert "S3" not in redaction.redact(f"{text} failed") + redaction.redact(json.dumps({"why": text}))
