# SPDX-License-Identifier: GPL-2.0-or-later
"""policy generate --new adds the rules for later LUNs, on made-up machines."""

from __future__ import annotations

import pytest
from lab_machine import A, C, D, three_luns

from enforcer.policy.engine import PolicyFacts, decide_guard
from tests.unit.cli.planning.test_promote_all import E, Site
from tests.unit.cli.planning.test_written_by_all import ASM, rule
from tools.rig import labels
from tools.rig.machine import lv_uuid


@pytest.fixture
def node(tmp_path, monkeypatch, daemon):
    return three_luns(Site(tmp_path / "one", monkeypatch, daemon))


def test_a_later_lun_gets_only_its_own_rule_and_then_joins_the_others(node):
    node.plain("vda", "254:0", serial="scratch")
    assert node.set_up().promote()["ok"] and node.add_rules() == ()
    node.add_lun()
    node.dm(1, "vg-pg", lv_uuid("p"), "sdd1", "sde")
    found = node.promote()
    assert not found["added"] and not found["warnings"]
    assert [(x.mode, x.match.device) for x in node.add_rules()] == [("enforce", (E,))] and node.add_rules() == ()
    assert node.promote()["ok"] and "dm-1" in node.enforced()
    assert [x.match.device for x in node.installed().rules] == [(A, C, D, E)]


def test_during_a_trial_a_new_rule_only_records(node):
    node.set_up().add_lun()
    assert [(x.mode, x.match.device) for x in node.add_rules()] == [("audit", (E,))]


@pytest.mark.parametrize("is_active", [False, True])
def test_during_a_trial_the_new_lun_of_an_enforced_group_is_enforced_too(node, is_active):
    node.set_up().write("policy.d/50-db.toml", rule("db", "enforce", "vg:vg"))
    node.add_lun()
    node.head("sde", labels.lvm_head({0: 0}))
    if is_active:
        node.dm(1, "vg-pg", lv_uuid("p"), "sde")
    assert [(x.mode, x.match.device) for x in node.add_rules()] == [("enforce", (E,))]


def test_a_new_lun_with_the_header_of_asm_gets_no_rule_that_enforces(node):
    assert node.set_up().promote()["ok"]
    node.add_lun()
    node.head("sde", ASM)
    assert f"no rule: {E}" in node.run("generate", "--new").err and node.add_rules() == ()


@pytest.mark.parametrize("is_refused", [True, False])
def test_a_lun_that_the_boot_needs_gets_no_rule_that_would_leave_it_open_to_two_nodes(node, is_refused):
    assert node.set_up().promote()["ok"]
    node.add_lun()
    node.reported(A, C, D, *[E] * is_refused)
    node.write("etc/fstab", "/dev/sde none swap defaults\n")
    assert "the next boot would be refused" in node.run("generate", "--new").err
    assert [x.mode for x in node.add_rules()] == ["enforce"] * is_refused
    node.promote()
    sde = next(each for each in node.look().devices if each.name == "sde")
    guarding = decide_guard(node.installed(), sde, PolicyFacts(frozenset({"node-2"})))
    assert guarding.guarded and not guarding.audit


def test_new_rules_take_no_id_that_is_in_use_and_exempt_a_new_disk_of_sbd(node):
    node.policy(rule(C, "enforce", A) + rule("sbd", "audit", D))
    node.write("etc/default/sbd", "SBD_DEVICE=/dev/sdd\n")
    assert "before the first rule" in node.run("generate", "--new").err
    assert [(x.mode, x.match.device) for x in node.add_rules()] == [("off", (D,)), ("enforce", (C,))]
    assert len(node.installed().rules) == 4
