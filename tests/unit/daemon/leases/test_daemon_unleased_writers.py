# SPDX-License-Identifier: GPL-2.0-or-later
"""The rounds notice a writer without a lease by the kernel's own facts, whatever our counts say."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from lab_node import A1, DISK, MAP, PART, PATH2, SAN, SECOND, B, multipath
from lab_reconciling import Round
from lab_reserving import story

from enforcer.model.deadlines import ROUND_S
from enforcer.policy.rules import RuleMode
from enforcer.storage.usage.scan import Usage, WritingProcess

HALF_A_MINUTE = int(30 / ROUND_S)


class Watched(Round):
    """A node whose kernel counts sectors."""

    async def begin(self):
        self.start()
        self.sectors = Counter()
        await self.writes()
        self.node.scans = 0
        self.node.disks.done.clear()

    async def writes(self, *devices, rounds=HALF_A_MINUTE):
        """Every device is read and flushed meanwhile."""
        for number in range(rounds):
            self.sectors.update(devices)
            lines = (
                f"{dev.major:4} {dev.minor:7} x {number} 0 {number} 0 {number} 0 {self.sectors[dev]}{' 0' * 10}\n"
                for dev in self.node.there
            )
            (self.node.sysfs / "proc/diskstats").write_text("".join(lines))
            await self.go()

    async def leased_later(self):
        self.node.pass_s(20)
        await self.node.leases.releaser.release_unused()
        return set(self.node.store.ours())


@pytest.fixture
def turn(node, tmp_path):
    return Watched(node, tmp_path / "seen.json")


@story
async def test_a_writer_that_no_list_shows_has_the_lease_until_its_device_is_closed(node, turn):
    await turn.begin()
    node.openers |= {PART: 1, DISK: 1}
    await turn.writes(PART, DISK)
    await turn.writes()
    assert await turn.leased_later() == {A1}
    node.openers.clear()
    assert await turn.leased_later() == set()


@story
async def test_it_is_a_conflict_if_another_node_has_the_lease(node, turn):
    await turn.begin()
    node.store.hold(B)
    node.openers[SECOND] = 1
    await turn.writes(SECOND)
    assert [(use.resource, use.holders) for use in turn.conflicts.known] == [(B, ("node-2",))]
    node.openers.clear()
    await turn.writes()
    assert not turn.conflicts.known


@story
async def test_a_quiet_writer_gets_the_lease_back_that_went_too_early(node, turn):
    await turn.begin()
    await node.hold(node.there[SECOND])
    node.used[SECOND] = Usage(writers=[WritingProcess(7, "database")])
    assert await turn.leased_later() == set()
    await turn.writes()
    assert await turn.leased_later() == {B}


@story
async def test_a_writer_on_a_path_of_a_map_is_searched_for(node, turn):
    multipath(node)
    await turn.begin()
    node.used[PATH2] = Usage(writers=[WritingProcess(7, "database")])
    await turn.writes(PATH2)
    assert await turn.leased_later() == {B}


@pytest.mark.parametrize(("readers", "looks"), [((SECOND, PATH2), 0), ((SECOND, PATH2, MAP), 1)])
@story
async def test_writes_under_a_lease_that_has_gone_raise_nothing(node, turn, readers, looks):
    multipath(node)
    node.openers |= dict.fromkeys(readers, 1)
    await turn.begin()
    for rounds in range(1, 7):
        await node.hold(node.there[MAP])
        await turn.writes(MAP, SECOND, rounds=rounds)
        assert await turn.leased_later() == set()
        await turn.writes()
    assert (node.scans, turn.notices) == (looks, [])


@pytest.mark.parametrize("rules", [(), (replace(SAN, mode=RuleMode.AUDIT),)])
@story
async def test_writes_from_before_a_rule_was_enforced_raise_nothing(node, turn, rules):
    node.openers[SECOND] = 1
    await turn.begin()
    turn.guard(*rules)
    await turn.writes(SECOND, rounds=HALF_A_MINUTE + 2)
    turn.guard(SAN)
    await turn.writes()
    await turn.writes(SECOND, rounds=1)  # the kernel writes the cache back
    await turn.writes()
    assert not turn.notices


@story
async def test_the_late_write_back_of_a_conflict_that_is_over_does_not_make_a_reader_a_writer(node, turn):
    await turn.begin()
    node.store.hold(B)
    node.openers[SECOND] = 1
    node.count(SECOND, 1)
    await turn.writes(SECOND)
    node.count(SECOND, 0)
    await turn.writes()
    await turn.writes(SECOND, rounds=1)
    await turn.writes()
    assert not turn.conflicts.known


@story
async def test_an_idle_node_opens_no_disk_and_scans_no_process(node, turn):
    node.openers[SECOND] = 1
    await turn.begin()
    await turn.writes()
    assert not node.scans and not node.disks.done
