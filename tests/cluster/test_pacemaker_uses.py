# SPDX-License-Identifier: GPL-2.0-or-later
"""On the store sqlite, the nodes of a real Pacemaker tell each other which disks they use."""

from __future__ import annotations

import os
import re
import signal
from contextlib import contextmanager

import pytest
from daemon_node import lun_name
from lab_daemons import GatedLab
from lab_pacemaker import loop_device, wait_for
from lab_pacemaker_node import ROOT

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="needs root"), pytest.mark.timeout(900)]
LUN = lun_name(0)
DEFAULTS = """crm_attribute --type op_defaults -n timeout -v 120s
crm_attribute --type rsc_defaults -n resource-stickiness -v 100"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory, root):
    place = tmp_path_factory.mktemp("uses")
    with loop_device(place) as a, loop_device(place / "b") as b, GatedLab(place, a, count=2, root=root) as made:
        made.devices = a, b
        made.nodes[0].run("sh", "-ec", DEFAULTS)
        made.protect(made.devices, promote=False)
        yield made


def roles(lab):
    wait_for("the cluster rests", lambda: lab.settled(lab.nodes[0]) and lab.active())
    active = lab.node(lab.active())
    wait_for("the use is published", lambda: LUN in published(lab, active))
    return active, next(node for node in lab.nodes if node is not active)


def published(lab, node):
    """Return a node's value, as the other node has it."""
    other = next(each for each in lab.nodes if each is not node)
    said = lab.sh(other, f"attrd_updater -Q -n enforcer-uses -N {node.name}").stdout
    return "".join(re.findall(r'value="(1:[^"]*)"', said))


@contextmanager
def banned(lab, node):
    node.run("crm_resource", "-Q", "-r", "fs_lun7", "--ban", "--node", node.name)
    yield
    node.run("crm_resource", "-Q", "-r", "fs_lun7", "--clear")


@contextmanager
def container(node):
    """Keep a private copy of the node's mounts."""
    node.start("unshare", "--mount", "--propagation", "private", "sleep", "infinity")
    wait_for("the container", lambda: node.pids("sleep"))
    yield
    node.signal("sleep", signal.SIGKILL)


def move(lab):
    active, standby = roles(lab)
    with banned(lab, active):
        wait_for("the move", lambda: lab.active() == standby.name)


def has_failed(lab, node):
    return lab.mon(node).find(f"failures/failure[@node='{node.name}']") is not None


def enforce(lab):
    for node in lab.nodes:
        lab.enforcer(node, "policy", "promote", "--all", "--since", "0s", check=True)


def test_a_good_move_in_mode_audit_leaves_no_objection_and_a_bad_one_does(lab):
    move(lab)
    move(lab)
    assert [each for node in lab.nodes for each in lab.records(node, "would-refuse")] == []
    active, standby = roles(lab)
    with container(active):
        move(lab)
    (record,) = lab.records(standby, "would-refuse")
    assert f"{active.name} still uses {LUN}" in record["reason"]


def test_a_start_is_refused_while_a_container_on_the_old_node_has_the_filesystem(lab):
    enforce(lab)
    active, standby = roles(lab)
    with container(active), banned(lab, active):
        wait_for("the start fails", lambda: has_failed(lab, standby))
        assert lab.sh(standby, "findmnt /run/lun7").returncode
        refusal = lab.records(standby)[-1]
        assert refusal["reason"].startswith(f"{active.name} still uses {LUN}, so fs_lun7 cannot start here; waited")
        assert not lab.may_use(standby, lab.device, "write-open")
        assert "enforcer off" not in str(lab.records(standby)[-1])
    standby.run("crm_resource", "--cleanup")
    move(lab)


def test_a_start_waits_for_a_container_that_ends(lab):
    enforce(lab)
    active, standby = roles(lab)
    refusals = lab.records(standby)
    with container(active):
        active.run("crm_resource", "-Q", "-r", "fs_lun7", "--ban")
        wait_for("the start begins", lambda: lab.instance(standby) == ("Starting", standby.name))
        standby.run("sleep", "6")  # longer than any caller waits for news
        assert lab.sh(standby, "findmnt /run/lun7").returncode
    wait_for("the move", lambda: lab.active() == standby.name)
    active.run("crm_resource", "-Q", "-r", "fs_lun7", "--clear")
    assert lab.records(standby) == refusals


def test_a_refusal_of_work_by_hand_names_the_remedy_if_no_other_node_uses_the_disk(lab):
    enforce(lab)
    _, standby = roles(lab)
    standby.run("crm_resource", "-r", "fs_lun7", "--meta", "-p", "target-role", "-v", "Stopped")
    wait_for("the stop", lambda: not any(LUN in published(lab, node) for node in lab.nodes))
    wait_for("the stop is known", lambda: lab.instance(standby)[0] == "Stopped")
    for device in lab.devices:
        assert not lab.may_use(standby, device, "write-open")
        assert "enforcer off" in lab.records(standby)[-1]["remedy"]
    standby.run("crm_resource", "-r", "fs_lun7", "--meta", "-d", "target-role")


def test_the_unit_withdraws_the_value_a_daemon_restores_it_and_it_stays_out_of_the_cib(lab):
    active, _ = roles(lab)
    daemon = active.run("cat", "/run/daemon.pid")
    active.run("sh", "-c", f"kill -STOP {daemon}; sh {ROOT}/tools/shipped/systemd/start withdraw-uses")
    wait_for("it is withdrawn", lambda: not published(lab, active), 30)
    active.run("kill", "-CONT", daemon)
    wait_for("it is restored", lambda: LUN in published(lab, active))
    assert "enforcer-uses" not in active.run("cibadmin", "--query")


@pytest.mark.parametrize("end", ["TERM", "KILL"])
def test_the_value_is_withdrawn_when_the_daemon_ends_and_refuses_no_move_then(lab, end):
    enforce(lab)
    active, standby = roles(lab)
    lab.end_daemon(active, end)
    wait_for("it is withdrawn", lambda: not published(lab, active), 30)
    with banned(lab, active):
        wait_for("the move", lambda: lab.active() == standby.name)
        lab.start_daemon(active, lab.devices)
    assert not has_failed(lab, standby)


def test_a_failover_is_not_refused_for_the_use_of_a_fenced_node(lab):
    enforce(lab)
    active, standby = roles(lab)
    active.power_off()
    wait_for("the failover", lambda: lab.active() == standby.name)
    assert not has_failed(lab, standby)
