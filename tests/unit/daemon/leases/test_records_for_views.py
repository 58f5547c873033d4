# SPDX-License-Identifier: GPL-2.0-or-later
"""The daemon records what the views need: what its policy went by, and the ends of leases."""

from __future__ import annotations

from dataclasses import replace

import pytest
from lab_court import BROKEN, LOCAL, ONLY_SWAP, mount
from lab_node import ME, SAN, SECOND, B, run

from enforcer.audit.history.replay import JudgedLine, Replayer
from enforcer.audit.read.decoding import decoder
from enforcer.audit.record import Origin, build
from enforcer.daemon.leases.holdings import OwnLease
from enforcer.daemon.leases.lease_records import LeaseRecords
from enforcer.model.disks.resource import Mode
from enforcer.model.lease import Lease
from enforcer.model.lifecycle import LeaseState, Phase
from enforcer.policy.rules import RuleMode, RuleVerdict
from enforcer.util.escape import to_json


@pytest.mark.parametrize("dev", [SECOND, LOCAL, BROKEN])
@pytest.mark.parametrize("rule", [SAN, ONLY_SWAP, replace(SAN, verdict=RuleVerdict.REFUSE, mode=RuleMode.AUDIT)])
def test_a_record_is_enough_to_come_to_the_same_verdict(court, rule, dev):
    court.rules(rule)
    intent, verdict = court.judge(mount(dev))
    (line,) = decoder(JudgedLine)(to_json(build(Origin("node", "boot"), intent, verdict)).encode())
    replaying = Replayer(court.node.policy)
    replaying.add([line])
    assert (replaying.result().judged, replaying.result().older, replaying.result().changes) == (1, 0, [])
    assert replaying.decision(line, line.judged).rule == verdict.rule


@pytest.mark.parametrize(
    ("phases", "given_back"),
    [
        ([Phase.LIVE, Phase.CLOSING, None], True),
        ([Phase.LIVE, Phase.CLOSING, Phase.LIVE, Phase.TAKEN_OVER, None], False),
    ],
)
def test_the_end_of_a_lease_has_one_record(phases, given_back):
    told = []
    records = LeaseRecords(lambda _kind, _sentence, facts: told.append(facts))
    for phase in phases:
        records.on_leases_changed({B: OwnLease(Lease(B, Mode.EX, ME, 7, ""), LeaseState(phase))} if phase else {}, [B])
    assert [(each["token"], bool(each["until"])) for each in told] == [(7, given_back)]


def recorded(court, entry):
    return build(Origin("node", "boot"), *court.judge(entry))


def test_a_permit_has_the_mode_of_its_lease(court):
    assert recorded(court, mount())["mode"] == "EX"
    assert "mode" not in recorded(court, mount(LOCAL))


@pytest.mark.parametrize(("dev", "verdict"), [(SECOND, RuleVerdict.REFUSE), (BROKEN, SAN.verdict)])
def test_a_refusal_says_whether_it_is_the_rules_own_verdict(court, dev, verdict):
    court.rules(replace(SAN, verdict=verdict))
    assert recorded(court, mount(dev))["forbidden"] is (verdict is RuleVerdict.REFUSE)


def test_an_adoption_has_its_lease_in_keys(node):
    mine = node.store.hold(B, ME)
    ((_, facts),) = run(node.leases.adopt_with_facts())
    assert facts == {"resources": [str(B)], "token": mine.token, "mode": "EX"}
