# SPDX-License-Identifier: GPL-2.0-or-later
"""Nothing new begins on a disk whose name means something else to another node."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from lab_court import Court, entry, refuses
from lab_node import SAN, SECOND, B, disk, run

from enforcer.daemon.devices.peers.other_names import Neighbour, OtherNames
from enforcer.model.disks.disk_facts import read
from enforcer.model.disks.resource import ResourceId
from enforcer.model.intent import Effect, Verdict
from enforcer.policy.rules import Match

OLDER = Neighbour("node-2", read(["wwn-b"]), active=True)


def test_a_name_that_two_disks_have_is_refused_with_the_remedy(court: Court) -> None:
    run(
        court.node.devices.classifier.set_seen_by(
            {}, OtherNames((), name_collisions={B.lun: "wwn-b is the name of two disks"})
        )
    )
    _, verdict = court.judge(entry())
    assert refuses(verdict) and verdict.reason == "wwn-b is the name of two disks" and "[disks]" in verdict.remedy
    assert court.node.store.ours() == {}


def test_what_is_leased_here_already_goes_on_to_work(court: Court) -> None:
    run(court.node.take(court.node.there[SECOND]))
    run(
        court.node.devices.classifier.set_seen_by(
            {}, OtherNames((), name_collisions={B.lun: "wwn-b is the name of two disks"})
        )
    )
    assert court.judge(entry())[1].effect is Effect.PERMIT


def test_a_name_that_an_older_node_does_not_know_is_refused_and_the_node_is_named(court: Court) -> None:
    court.node.add(disk(SECOND, "drbd0", ResourceId("drbd-r0_0"), B))
    for rule in (replace(SAN, match=Match(device=("drbd-*", "wwn-*"))), replace(SAN, match=Match(device=("none",)))):
        run(court.node.devices.classifier.set_seen_by({}, OtherNames((OLDER,))))
        court.rules(rule)
        _, verdict = court.judge(entry())
        assert refuses(verdict) and "node-2 may use drbd-r0_0 too, and runs an older enforcer" in verdict.reason
        assert "upgrade enforcer on node-2" in verdict.remedy
    run(court.node.devices.classifier.set_seen_by({}, OtherNames(())))
    assert court.judge(entry())[1].effect is Effect.PERMIT


def test_just_after_the_start_a_caller_waits_until_older_nodes_are_known(court: Court) -> None:
    court.node.add(disk(SECOND, "drbd0", ResourceId("drbd-r0_0"), B))
    court.rules(replace(SAN, match=Match(device=("drbd-*", "wwn-*"))))

    async def scenario() -> Verdict:
        asked = asyncio.create_task(court.judging(entry()))
        await asyncio.wait({asked}, timeout=0.3)
        assert not asked.done()
        await court.node.devices.classifier.set_seen_by({}, OtherNames((OLDER,)))
        return (await asked)[1]

    verdict = run(scenario())
    assert refuses(verdict) and "node-2" in verdict.reason and court.node.store.ours() == {}
