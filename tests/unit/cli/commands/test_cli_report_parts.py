# SPDX-License-Identifier: GPL-2.0-or-later
"""A report leaves out each place that may hold a password, without knowing the password."""

import json

import pytest
from lab_day import enforcer

from enforcer.cli.commands import report
from enforcer.cli.report_parts import publishable

HEAD = "2026-11-23T10:00:00+0000 node-1 "
OF_0_2 = [
    "step 1 of 2 failed: /opt/open -v S3CRET failed: exit code 1",
    "step 1 of 2 failed: '/opt/open -v S3CRET' did not end within 30 s",
    "step 1 of 1 failed: mount -- /srv failed: mount: S3CRET",
    "it cannot be prepared: '/opt/open S3CRET' cannot be found: No such file or directory",
    "it is still being prepared: step 1 of 2, /opt/open S3CRET, has run for 9 s; try again",
    "what was prepared for /srv could not be taken back: sdb is still in use; by hand: /opt/close S3CRET",
    "rule san, sdb is gone: /opt/tell S3CRET failed: + curl S3CRET",
    "the mount of /srv goes on, but there is no session with iqn.a:b at 192.0.2.1:3260: iscsiadm failed: S3CRET",
    "the external lease store /opt/store -p S3CRET did not answer within 1.0 s",
    "node-2 is not fenced: fence_ipmilan cannot tell whether node-2 is on (exit status 1): S3CRET",
    "node-2 cannot be fenced: /usr/sbin/fence_ipmilan -p S3CRET cannot be found: No such file or directory",
    "sdb is held by node-2; it was to be switched off, but mine could not switch node-2 off (exit status 1): S3CRET",
    "sdb is held by node-2; fence_ipmilan -p S3CRET is switching node-2 off",
    "fence_ipmilan -p S3CRET -v is to switch node-2 off, root on node-1 says",
    "the policy was not reloaded, generation 1 stays in force: /etc/my policy:7: a brace in 'S3CRET{' is not closed.",
    "https://me@example.org:a S3CRET/@dav.example/: rule web refuses it",
    "https://me:S3CRET…: rule web refuses it",
    "rule web on mount if source=me:S3CRET@ftp.example",
]
HARMLESS = [
    "step 2 of 3 failed: /opt/open: exit code 1; root finds more in /run/enforcer/failures.log",
    "node-2 is not fenced: fence_virsh could not switch node-2 off (exit status 1); root finds more in /run/f.log",
    "sdb is held by node-2; fence_ipmilan is switching node-2 off",
    "the external lease store /opt/store did not answer within 1.0 s",
    "https://192.0.2.1:2379: connection refused, and https://[2001:db8::1]:2379 has no leader",
    "lv:vg/db is in use on node-1 since 12:03, by getty@tty1.service",
]


def everywhere(sentence):
    """Return what stays of it in a record, in the output of a command, and in the journal."""
    return [
        json.loads(publishable("records", json.dumps({"reason": sentence})))["reason"],
        publishable("status", sentence),
        publishable("journal", f"{HEAD}enforcerd[7]: enforcerd: {sentence}").partition("]: enforcerd: ")[2],
    ]


@pytest.mark.parametrize("sentence", OF_0_2)
def test_a_sentence_of_a_released_version_loses_arguments_output_and_quotes(sentence):
    assert all("[left out]" in each and "S3CRET" not in each for each in everywhere(sentence))


@pytest.mark.parametrize("sentence", HARMLESS)
def test_a_sentence_without_such_a_place_stays(sentence):
    assert everywhere(sentence) == [sentence] * 3


@pytest.mark.parametrize(
    "told",
    [
        {"kind": "prepare", "steps": ["/opt/open S3CRET"]},
        {"source_path": "https://me@example.org:S3CRET@dav.example/"},
        {"settings": {"keeper": {"restart": ["/opt/start", "S3CRET"]}, "store": {"command": ["/opt/store S3CRET"]}}},
        {"errors": [{"file": "/etc/e.toml", "line": 3, "message": "S3CRET", "remedy": "S3CRET"}]},
    ],
)
def test_json_loses_arguments_logins_and_errors(told):
    assert json.loads(left := publishable("records", json.dumps(told))).keys() == told.keys() and "S3CRET" not in left


def test_the_journal_keeps_only_lines_of_our_programs_and_of_systemd():
    ours = [f"{HEAD}enforcerd[7]: enforcerd: ready", f"{HEAD}systemd[1]: Started enforcerd.service.", "-- Boot 1a --"]
    others = [f"{HEAD}enforcerd[9]: + login S3CRET", f"{HEAD}my hook[9]: S3CRET", "        S3CRET"]
    left = publishable("journal", "\n".join([*ours, *others])).split("\n")
    assert left[:3] == ours and "S3CRET" not in str(left)


@pytest.mark.thorough
def test_an_error_in_the_policy_is_reported_by_its_line_alone(tmp_path, monkeypatch):
    (tmp_path / "10-a.toml").write_text('[[rule]]\nid = "a"\non = ["mount"]\nmode = """x\nS3CRET"""\n')
    (tmp_path / "e.conf").write_text(f'[paths]\npolicy_dirs = ["{tmp_path}"]\n')
    said = report._run_command
    monkeypatch.setattr(report, "_run_command", lambda command: said(command) if "show" in command else (0, ""))
    enforcer("report", "--config", tmp_path / "e.conf", "--output", tmp_path / "r.txt")
    written = (tmp_path / "r.txt").read_text()
    assert "10-a.toml:4: [left out]" in written and "S3CRET" not in written
