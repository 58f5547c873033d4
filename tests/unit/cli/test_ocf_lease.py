# SPDX-License-Identifier: GPL-2.0-or-later
"""The agent ``ocf:enforcer:lease``: what Pacemaker calls, and what it hears."""

from __future__ import annotations

import subprocess
import sys
import xml.etree.ElementTree as ElementTree
from pathlib import Path

import pytest
from lab_control import Daemon

from enforcer.cli import ocf_lease
from enforcer.cli.ocf_lease import LeaseAgent, OcfStatus

ROOT = Path(__file__).resolve().parents[3]
TAKEN = {"ok": False, "error": "vip cannot be had: in use on node-1", "hint": "", "exit": 1}


def called(action: str, **parameters: str) -> subprocess.CompletedProcess[str]:
    """As Pacemaker does it, where no daemon runs."""
    environment = {"OCF_RESKEY_CRM_meta_timeout": "1000", **{f"OCF_RESKEY_{k}": v for k, v in parameters.items()}}
    command = [sys.executable, "-m", "enforcer.cli.ocf_lease", action]
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)


def agent(daemon: Daemon, name: str = "vip") -> LeaseAgent:
    return LeaseAgent(name, 0.0, str(daemon.path))


@pytest.mark.thorough
def test_it_describes_itself_as_it_is() -> None:
    done = called("meta-data")
    told = ElementTree.fromstring(done.stdout)
    assert (done.returncode, told.get("name")) == (0, "lease")
    assert [each.get("name") for each in told.iter("parameter")] == ["name"]
    for action in told.iter("action"):
        assert called(str(action.get("name")), name="vip").returncode != OcfStatus.ERR_UNIMPLEMENTED


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("action", "name", "status", "why"),
    [
        ("promote", "vip", OcfStatus.ERR_UNIMPLEMENTED, "promote is none of"),
        ("validate-all", "", OcfStatus.ERR_CONFIGURED, "it is empty"),
        ("start", "a\nb", OcfStatus.ERR_CONFIGURED, "cannot be seen"),
        ("validate-all", "vip", OcfStatus.SUCCESS, ""),
    ],
)
def test_errors_are_reported_in_the_terms_of_pacemaker(action: str, name: str, status: OcfStatus, why: str) -> None:
    done = called(action, name=name)
    assert done.returncode == status
    assert done.stderr.startswith("ocf-exit-reason:") == bool(why) and why in done.stderr


def test_it_is_started_while_this_node_has_the_lease(daemon: Daemon) -> None:
    daemon.replies = {"lease-list": {"held": {"vip": 7}, "leases": [], "trouble": "the store is away"}}
    assert agent(daemon).monitor() == agent(daemon).start() == OcfStatus.SUCCESS
    assert agent(daemon, "other").monitor() == OcfStatus.NOT_RUNNING
    assert agent(daemon, "other").stop() == OcfStatus.SUCCESS
    assert {request["verb"] for request in daemon.requests} == {"lease-list"}, "there was nothing to do"
    assert agent(daemon).stop() == OcfStatus.SUCCESS
    assert daemon.requests[-1] == {"verb": "lease-release", "name": "vip"}


def test_a_lease_that_another_node_has_is_no_start(daemon: Daemon) -> None:
    daemon.replies = {"lease-list": {"held": {}, "leases": [], "trouble": ""}, "lease-acquire": TAKEN}
    with pytest.raises(ocf_lease.ClientError, match="in use on node-1"):
        agent(daemon).start()
    assert daemon.requests[-1]["stay"] is True
