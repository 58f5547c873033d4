# SPDX-License-Identifier: GPL-2.0-or-later
"""status, doctor and promote hold the policy against a real Pacemaker. The store is sqlite."""

from __future__ import annotations

import json
import os
from contextlib import contextmanager

import pytest
from daemon_node import SETTINGS, lun_name
from lab_daemons import POLICY, GatedLab
from lab_pacemaker import loop_device, wait_for

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="needs root"), pytest.mark.timeout(900)]
FIRST, SECOND = lun_name(0), lun_name(1)
DEFAULTS = """crm_attribute --type op_defaults -n timeout -v 120s
crm_attribute --type rsc_defaults -n resource-stickiness -v 100"""
NEW = """<primitive id="new" class="ocf" provider="lab" type="Filesystem"><instance_attributes id="n">
<nvpair id="n1" name="device" value="{device}"/><nvpair id="n2" name="directory" value="/run/{name}"/>
<nvpair id="n3" name="fstype" value="ext4"/></instance_attributes></primitive>"""
WATCH = """<clone id="watches"><primitive id="watch" class="ocf" provider="pacemaker" type="Dummy">
<instance_attributes id="w"><nvpair id="w1" name="fake" value="{device}"/></instance_attributes></primitive></clone>"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory, root):
    place = tmp_path_factory.mktemp("planning")
    with loop_device(place) as a, loop_device(place / "b") as b, GatedLab(place, a, count=2, root=root) as made:
        made.second = b
        made.nodes[0].run("sh", "-ec", DEFAULTS)
        for node in made.nodes:
            made.start_daemon(node, (a, b))
        yield made


def roles(lab):
    wait_for("the cluster rests", lambda: lab.settled(lab.nodes[0]) and lab.active())
    active = lab.node(lab.active())
    return active, next(node for node in lab.nodes if node is not active)


def set_rules(lab, node, **modes):
    """The keywords are ``first`` and ``second``, for the LUNs."""
    luns, on = {"first": FIRST, "second": SECOND}, '["mount", "swap", "write-open", "dm-load", "loop"]'
    rules = (
        f'[[rule]]\nid = "{name}"\nmode = "{mode}"\non = {on}\nmatch = {{ device = "{luns[name]}" }}\n'
        for name, mode in modes.items()
    )
    lab.put(node, POLICY, "".join(rules))
    return lab.enforcer(node, "policy", "reload", check=True)


def promote(lab, node):
    """Put both rules on trial, and promote them. Returns the message of each that is skipped."""
    set_rules(lab, node, first="audit", second="audit")
    said = json.loads(lab.enforcer(node, "policy", "promote", "--all", "--json").stdout)
    assert "were not checked" not in str(said["warnings"])
    assert {each["reason"] for each in said["skipped"]} <= {"pacemaker"}
    return {each["rule"]: each["message"] for each in said["skipped"]}


def doctor(lab, node):
    return " ".join(lab.enforcer(node, "doctor").stdout.split())


def unguarded(lab, node):
    found = json.loads(lab.enforcer(node, "status", "--json").stdout)["findings"]
    return [each["subject"] for each in found if each["code"] == "resource-disk-unguarded"]


@contextmanager
def moved(lab, away_from):
    away_from.run("crm_resource", "-Q", "-r", "fs_lun7", "--ban", "--node", away_from.name)
    yield
    away_from.run("crm_resource", "-Q", "-r", "fs_lun7", "--clear")


def test_status_names_the_new_lun_of_a_resource_until_it_has_a_rule_or_the_resource_is_gone(lab):
    for node in lab.nodes:
        set_rules(lab, node, first="enforce")
        assert unguarded(lab, node) == []
    one, other = lab.nodes
    with lab.resources(NEW.format(device=lab.second, name=lab.second.removeprefix("/dev/")), "new"):
        assert unguarded(lab, one) == unguarded(lab, other) == [SECOND]
        assert f"{SECOND} (sdc) has no rule" in " ".join(lab.enforcer(one, "status").stdout.split())
        set_rules(lab, one, first="enforce", second="off")
        assert unguarded(lab, one) == []
    assert unguarded(lab, other) == []


def test_a_disk_in_use_that_no_resource_names_is_skipped_on_both_nodes(lab):
    user, other = roles(lab)
    user.run("sh", "-c", f"mkdir -p /run/own && mount {lab.second} /run/own")
    wait_for("the use is published", lambda: SECOND in lab.sh(other, "attrd_updater -QA -n enforcer-uses").stdout)
    for node in (other, user):
        (rule, said), *more = promote(lab, node).items()
        assert (rule, more) == ("second", []) and f"{SECOND} is in use on {user.name}, and no resource" in said
    assert "no resource of Pacemaker names it" in doctor(lab, other)
    assert "should not enforce" in lab.enforcer(other, "policy", "promote", "second", check=True).stderr
    user.run("umount", "/run/own")
    wait_for("the use has ended", lambda: SECOND not in lab.sh(other, "attrd_updater -QA -n enforcer-uses").stdout)
    assert promote(lab, other) == {}


def test_a_move_is_refused_if_and_only_if_promote_has_predicted_it(lab):
    active, standby = roles(lab)
    assert promote(lab, active) == promote(lab, standby) == {}
    with moved(lab, active):
        wait_for("the move", lambda: lab.active() == standby.name)
    active, standby = roles(lab)
    with lab.resources(WATCH.format(device=lab.device), "watch"):
        roles(lab)
        for node, peer in ((active, standby), (standby, active)):
            assert promote(lab, node).keys() == {"first"}
            assert f"fs_lun7 would not start here: watch is active on {peer.name}" in doctor(lab, node)
        lab.enforcer(standby, "policy", "promote", "first", check=True)
        with moved(lab, active):
            wait_for("the refusal", lab.refused)
            assert f"watch is active on {active.name}" in lab.records(standby)[-1]["reason"]
        set_rules(lab, standby)
        active.run("crm_resource", "--cleanup")


def test_doctor_names_a_ttl_that_outlasts_the_wait_of_a_start(lab):
    node = lab.nodes[0]
    set_rules(lab, node, first="audit")
    before = node.run("cat", SETTINGS)
    etcd = before + '\n[store]\nkind = "etcd"\ncluster = "lab"\nendpoints = ["http://127.0.0.1:2379"]\n'
    try:
        for more, is_named in (("", True), ('ttl = "10s"\nrenew = "2s"\n', False)):
            lab.put(node, SETTINGS, etcd + more)
            assert ("the failover of fs_lun7 can be refused" in doctor(lab, node)) is is_named
    finally:
        lab.put(node, SETTINGS, before)


def test_without_startup_fencing_the_failover_is_refused_as_promote_has_predicted(lab):
    """It comes last, because a node is lost."""
    active, standby = roles(lab)
    active.run("crm_attribute", "--name", "startup-fencing", "--update", "false")
    roles(lab)
    assert promote(lab, standby).keys() == {"first"}
    assert f"would not start here after {active.name} is fenced" in doctor(lab, standby)
    lab.enforcer(standby, "policy", "promote", "first", check=True)
    refusals = len(lab.refused())
    active.power_off()
    wait_for("the refusal", lambda: len(lab.refused()) > refusals)
    assert f"{active.name} is away" in lab.records(standby)[-1]["reason"]
    standby.run("crm_attribute", "--name", "startup-fencing", "--delete")
    standby.run("crm_resource", "--cleanup")
    wait_for("the failover", lambda: lab.active() == standby.name)
