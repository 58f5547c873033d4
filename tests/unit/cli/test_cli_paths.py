# SPDX-License-Identifier: GPL-2.0-or-later
"""Commands find the log and the socket where [paths] has put them."""

import json
import shutil
import sys

import pytest
from lab_day import DB, TWO, enforcer

from enforcer import settings
from enforcer.cli import ocf_lease
from enforcer.cli.planning import this_node
from enforcer.frontend import paths


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    made = tmp_path / "enforcer.toml"
    made.write_text(f'[paths]\nlog_dir = "{tmp_path}"\nrun_dir = "{tmp_path}"\n[store]\nkind = "a mistake"\n')
    shutil.copy(TWO, tmp_path / "audit.jsonl")
    monkeypatch.setattr(settings, "DEFAULT_PATH", str(made))
    monkeypatch.setattr(paths, "SETTINGS_FILE", str(made))
    monkeypatch.setattr(paths, "CONTROL_SOCKET", str(tmp_path / "usual/control.sock"))
    return made


@pytest.mark.parametrize("words", ["audit", "audit summary --since 2020-01-01", "explain last", "top"])
def test_the_log_is_read_in_log_dir(words, daemon):
    daemon.replies = {"status": {"node": "node-2"}, "who": {"node": "node-2"}}
    said = enforcer(*words.split(), "--json")
    assert "E-cebdad-8" in said.out or DB in said.out, said


def test_the_witness_compares_with_that_log(tmp_path):
    (tmp_path / "audit.jsonl").unlink()
    assert f"no audit log at {tmp_path}" in enforcer("witness", "--compare", "--seen", TWO).err


def test_the_socket_is_in_run_dir_unless_a_daemon_still_has_the_usual_one(tmp_path):
    assert f"{tmp_path}/control.sock" in enforcer("node", "list").err
    (tmp_path / "usual").mkdir()
    (tmp_path / "usual/control.sock").touch()
    assert "usual/control.sock" in enforcer("node", "list").err


def test_the_resource_agent_asks_there_too(daemon, monkeypatch):
    daemon.replies["lease-list"] = {"held": ["backup"]}
    monkeypatch.setattr(sys, "argv", ["lease", "monitor"])
    monkeypatch.setenv(ocf_lease.NAME, "backup")
    assert ocf_lease.main() == ocf_lease.OcfStatus.SUCCESS


def test_settings_that_cannot_be_read_leave_the_usual_log_and_a_warning(file, capsys):
    file.write_text("[paths")
    assert paths.audit_log() == paths.AUDIT_LOG and "log_dir is ignored" in capsys.readouterr().err


def test_hints_name_the_last_of_policy_dirs(file):
    file.write_text(f'[paths]\npolicy_dirs = ["/a", "/b"]\nrun_dir = "{file.parent}"\nstate_dir = "{file.parent}"')
    assert this_node.policy_dir() == "/b"


def test_explain_finds_the_rule_in_policy_dirs(file, tmp_path):
    rule = json.loads(enforcer("explain", "last", "--json").out)["rule"]
    (tmp_path / "50-site.toml").write_text(f'[[rule]]\nid = "{rule}"\nmode = "audit"\non = ["mount"]\n')
    file.write_text(f'[paths]\nlog_dir = "{tmp_path}"\npolicy_dirs = ["{tmp_path}/policy.d"]\n')
    (tmp_path / "policy.d").mkdir()
    assert "no longer in the policy files" in " ".join(enforcer("explain", "last").out.split())
    (tmp_path / "50-site.toml").rename(tmp_path / "policy.d/50-site.toml")
    assert "now at" in " ".join(enforcer("explain", "last").out.split())
