# SPDX-License-Identifier: GPL-2.0-or-later
"""Rules that match by transport: how they are read, what they decide, and what is said about them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from policy_samples import LUN_A, LUN_B, device, intent

from enforcer.model.disks.resource import TRANSPORTS, UseKind
from enforcer.policy.checks.cases import CaseErrors, load_cases, run_case
from enforcer.policy.checks.disk_check import KnownDisks, check_against_disks
from enforcer.policy.checks.lint import lint
from enforcer.policy.engine import FstypeHandling, PolicyFacts, PolicyVerdict, decide, decide_guard, kernel_fstypes
from enforcer.policy.parse import PolicyErrors, parse
from enforcer.policy.rules import RULE_USES, RuleMode
from enforcer.policy.which import explain_verdict

SAN, LOCAL = 'match.transport = ["iscsi", "fc"]', 'match.transport = "local"'
SEEN = PolicyFacts(frozenset({"node-2"}))


def rules(*bodies):
    return parse("".join(f'[[rule]]\nid = "r{n}"\non = {json.dumps(RULE_USES)}\n{x}\n' for n, x in enumerate(bodies)))


def on(*words, **more):
    return device(*(LUN_A, LUN_B)[: len(words)], transports=frozenset(words), **more)


@pytest.mark.parametrize(
    ("word", "remedy"),
    [("iSCSI", '"iscsi"'), ("isci", '"iscsi"'), ("nvme-tcp", '"nvme-fabrics"'), ("ceph", '"rbd"'), ("nbd", "[disks]"),
     ("unknown", "Known here: fc, iscsi"), ("", "Known here"), ("*", "Leave transport out")],
)  # a table  # fmt: skip
def test_an_unknown_keyword_is_an_error_with_its_line_and_a_remedy(word, remedy):
    with pytest.raises(PolicyErrors) as caught:
        rules(f'match.transport = [\n"fc",\n"{word}"]')
    (problem,) = caught.value.problems
    assert (problem.line, problem.message) == (6, f'"transport" cannot hold "{word}"') and remedy in problem.remedy


@pytest.mark.parametrize("body", ["match.transport = []", "match.transport = 1", f'{SAN}\nmatch.source = "a:/b"'])
def test_a_condition_that_cannot_hold_is_an_error(body):
    with pytest.raises(PolicyErrors, match='"transport"'):
        rules(body)


def test_the_schema_has_the_same_keywords():
    schema = json.loads((Path(__file__).parents[3] / "policy/schema.json").read_text())
    assert tuple(schema["$defs"]["transport"]["enum"]) == TRANSPORTS


def test_the_digest_goes_by_the_set_of_keywords_and_is_as_released_without_any():
    assert rules(SAN).digest == rules('match.transport = ["fc", "iscsi", "fc"]').digest != rules(LOCAL).digest
    assert rules('match.device = "wwn-*"').digest == "18c310ec37c42c1dd6fe97e17c25b2e92a1bfd3a26e94a35e0fc2a840a4a30cb"


@pytest.mark.parametrize("kind", RULE_USES)
def test_each_use_of_such_a_lun_needs_the_lease_and_other_disks_are_left_alone(kind):
    found = [decide(rules(SAN), intent(kind, on(word))).action for word in ("iscsi", "fc", "sas", "local", "other")]
    assert found == [PolicyVerdict.LEASE] * 2 + [PolicyVerdict.PERMIT] * 3


def test_transport_and_device_must_both_hold():
    some = rules(f'{SAN}\nmatch.device = "vg:data"')
    disks = on("fc", aliases=("vg:data",)), on("local", aliases=("vg:data",)), on("fc")
    assert [decide_guard(some, each).guarded for each in disks] == [True, False, False]


@pytest.mark.parametrize("first", ['mode = "off"', 'mode = "audit"', ""])
@pytest.mark.parametrize("other", ["fc", "unknown"])
def test_a_milder_rule_for_local_disks_does_not_decide_for_the_rest_of_a_stack(first, other):
    some, stack = rules(f"{LOCAL}\n{first}", f'{SAN}\nverdict = "refuse"'), on("local", other)
    decision = decide(some, intent(dev=stack))
    assert (decision.action, decision.mode) == (PolicyVerdict.REFUSE, RuleMode.ENFORCE)
    assert decide_guard(some, stack).rule == decision.rule == "r1"


def test_a_stack_with_a_lun_that_others_see_is_leased_but_not_by_a_rule_that_is_off_or_may_not_match():
    asked = intent(dev=on("local", "fc"), target="")
    assert decide(rules(SAN), asked, SEEN).action is PolicyVerdict.LEASE
    for more in ('mode = "off"', 'match.target = "/srv"'):
        assert decide(rules(f"{SAN}\n{more}"), asked, SEEN).default == "multi_attached"


def test_a_type_without_a_device_has_no_transport_and_is_warned_of():
    some = rules(f'{SAN}\nmatch.fstype = "nfs"')
    assert decide(some, intent(fstype="nfs")).action is PolicyVerdict.PERMIT
    assert kernel_fstypes(some, [])["nfs"] is FstypeHandling.PERMIT
    assert ["can never match" in each.message for each in lint(some)] == [True]


@pytest.mark.parametrize(
    ("first", "second", "reached"),
    [(SAN, 'match.transport = "fc"', False), ("", SAN, False), ('match.transport = "fc"', SAN, True),
     (SAN, LOCAL, True), (SAN, 'match.device = "wwn-*"', True), (SAN, "", True)],
)  # a table  # fmt: skip
def test_a_rule_hides_only_rules_for_its_own_transports(first, second, reached):
    assert any("never reached" in each.message for each in lint(rules(first, second))) is not reached


def test_the_check_reports_a_boot_lun_and_a_rule_that_the_transport_hides_here():
    disks = KnownDisks((on("fc", name="sda", system="holds /"), on("fc", aliases=("vg:data",))))
    found = check_against_disks(rules(SAN, 'match.device = "vg:data"'), disks)
    assert ["never reached on this node" in each.message for each in found.warnings] == [True]
    assert ["fits sda too" in each.message for each in found.notes] == [True]


def test_which_names_the_transport_as_the_condition_that_fails():
    assert [each.because for each in explain_verdict(rules(SAN), intent(UseKind.SWAP, on("local"))).rules] == [
        ("transport",)
    ]


def test_a_device_of_a_case_is_local_unless_it_has_a_transport(tmp_path):
    text = '[[device]]\nname = "d"\nresources = ["a"]\n{}\n[[case]]\nintent.device = "d"\nexpect.verdict = "{}"'
    file = tmp_path / "case.toml"
    for key, verdict in (("", "permit"), ('transport = ["local", "fc"]', "lease"), ('transport = "unknown"', "lease")):
        file.write_text(text.format(key, verdict))
        assert run_case(load_cases([file])[0], rules(SAN)).passed
    file.write_text(text.format('transport = "isci"', "lease"))
    with pytest.raises(CaseErrors, match='Did you mean "iscsi"'):
        load_cases([file])
