# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer doctor`` tries the policy, the certificates and a real etcd, without a daemon."""

from __future__ import annotations

import json
from datetime import datetime
from pathlib import Path

import pytest
import trustme

from enforcer.cli.main import main
from enforcer.kernel import prerequisites
from tools.lab.machines.images import CHECKOUT
from tools.lab.servers.etcd import EtcdServer


@pytest.fixture
def doctor(tmp_path: Path, capsys, monkeypatch):
    monkeypatch.setattr(prerequisites, "check", list)  # the kernel of the test's own machine does not matter

    def run(store: str, policy: Path = CHECKOUT / "policy", strict: bool = True) -> tuple[int, dict[str, str]]:
        file = tmp_path / "enforcer.toml"
        file.write_text(f'[paths]\npolicy_dirs = ["{policy}"]\n[store]\n{store}\n')
        code = main(["doctor", "--json", f"--config={file}", f"--socket={tmp_path}/none", *["--strict"][:strict]])
        checks = json.loads(capsys.readouterr().out)["checks"]
        return code, {each["name"]: each["sentence"] for each in checks if not each["ok"]}

    return run


def test_it_distinguishes_a_store_that_answers_from_one_that_does_not_and_names_an_expired_certificate(
    doctor, tmp_path: Path
) -> None:
    server = EtcdServer(tmp_path, 1)
    server.start()
    store = f'kind = "etcd"\nendpoints = ["{server.url}"]\n'
    try:
        assert doctor(store) == (0, {})
        authority, ca, own = trustme.CA(), tmp_path / "ca.pem", tmp_path / "own.pem"
        authority.cert_pem.write_to_path(ca)
        authority.issue_cert("node", not_after=datetime(2020, 1, 2)).private_key_and_cert_chain_pem.write_to_path(own)
        own.chmod(0o600)
        code, wrong = doctor(store.replace("http:", "https:") + f'ca = "{ca}"\ncert = "{own}"\nkey = "{own}"')
    finally:
        server.stop()
    assert code == 6 and set(wrong) == {"certificates", "lease store"}
    assert f"{own} expired on 2020-01-02" in wrong["certificates"]


def test_errors_are_named_by_file_and_line_and_change_the_exit_code_only_if_asked(doctor, tmp_path: Path) -> None:
    policy = tmp_path / "10-site.toml"
    policy.write_text("[defaults]\nimplicit = 3\n")
    code, wrong = doctor("", policy, strict=False)
    assert code == 0 and wrong["policy"].startswith(f"{policy}:2")
    assert "enforcer.toml:4" in doctor('kind = "none"')[1]["settings"]
    assert doctor('kind = "external"\ncommand = ["/no/such"]') == (6, {"lease store": "/no/such is not a program"})
