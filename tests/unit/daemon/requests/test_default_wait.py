# SPDX-License-Identifier: GPL-2.0-or-later
"""A caller waits for a holder that is letting go, and the holder tells that. Only a pause moves the clock here."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest
from lab_court import Court, entry, mount, refuses
from lab_node import A1, A2, DISK, ME, MOMENTS, OTHER, PART, SAN, SECOND, B, run, turn

from enforcer.daemon.leases.release import release_notices
from enforcer.daemon.leases.release.release_notices import ReleaseNotices, entry_in_notes
from enforcer.daemon.requests import default_wait
from enforcer.kernel.abi import EventKind
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.disks.volumes import WISHES
from enforcer.model.intent import Effect
from enforcer.model.lease import Lease
from enforcer.model.lease_facts import trim_facts
from enforcer.policy.parse import parse
from enforcer.policy.rules import RuleMode
from enforcer.storage.usage.scan import Usage
from enforcer.util import clock

NOTE = ResourceId(WISHES, ("leaving-1",))


def listing(leases, use=1):
    return release_notices._facts([f"{release_notices._lease_tag(lease)}.{use:02x}" for lease in leases])


class Site:
    """This node, and another that holds B. ``at``: what happens by which second."""

    def __init__(self, node, monkeypatch):
        self.node = node
        self.now_s = 0.0
        self.at = {}
        began_ns = clock.boot_ns()
        still = {"clock_gettime_ns": lambda _: began_ns + round(self.now_s * 1e9)}
        monkeypatch.setattr(clock, "time", SimpleNamespace(**vars(time) | still))
        for module in default_wait, release_notices:
            monkeypatch.setattr(module, "asyncio", SimpleNamespace(**vars(asyncio) | {"sleep": self._sleep}))
        for name, ns in MOMENTS.items():
            monkeypatch.setattr(default_wait, name, ns)
        self.court = Court(node)
        self.wishes = self.court.volumes.wishes

    async def _sleep(self, seconds):
        self.now_s += max(0.001, seconds)
        for moment in [moment for moment in self.at if moment <= self.now_s]:
            self.at.pop(moment)()
        await asyncio.sleep(0)

    def tell(self, *leases, use=1):
        self.node.store.hold(NOTE, mode=Mode.CW, facts=listing(leases, use))

    def end(self, resource):
        del self.node.store.records[resource, OTHER.node]

    def ask(self, asked=None):
        """The verdict, and the seconds until it."""
        began_s = self.now_s
        return self.court.judge(asked or mount())[1], self.now_s - began_s


@pytest.fixture
def site(node, monkeypatch):
    return Site(node, monkeypatch)


@pytest.fixture
def lease(node):
    return node.store.hold(B, facts={"comm": "postgres"})


def test_a_disk_in_use_is_refused_within_two_seconds_with_the_holders_program(site, lease):
    verdict, took_s = site.ask()
    assert refuses(verdict) and verdict.reason.endswith("the lease was taken by postgres")
    assert 1 < took_s < 1.5
    assert site.node.store.calls.count("acquire") == 1, "a caller that waits only reads"


def test_a_quick_release_needs_no_note(site, lease):
    site.at[0.5] = lambda: site.end(B)
    verdict, took_s = site.ask()
    assert verdict.effect is Effect.PERMIT and took_s < 0.8


def test_a_caller_waits_for_a_holder_that_says_that_it_is_releasing(site, lease):
    site.at = {1: lambda: site.tell(lease), 5: lambda: site.end(B)}
    assert site.ask()[0].effect is Effect.PERMIT


def test_a_slow_store_gives_the_holder_more_time_for_its_note(site, lease):
    async def slowly(call):
        site.now_s += 0.8 * (call == "acquire")

    site.node.store.during = slowly
    site.at = {2.5: lambda: site.tell(lease), 5: lambda: site.end(B)}
    assert site.ask()[0].effect is Effect.PERMIT


def test_a_disk_that_is_used_again_meanwhile_is_refused_at_once(site, lease):
    site.tell(lease)
    site.at[1.4] = lambda: site.tell(lease, use=2)
    verdict, took_s = site.ask()
    assert refuses(verdict) and took_s < 2


def test_a_caller_waits_for_two_leases_that_go_one_after_the_other(site):
    first, second = (site.node.store.hold(part) for part in (A1, A2))
    site.tell(first, second)
    site.at = {2: lambda: (site.end(A2), site.tell(first)), 4: lambda: site.end(A1)}
    assert site.ask(entry(dev=DISK))[0].effect is Effect.PERMIT


def test_mode_audit_waits_only_briefly_for_a_disk_in_use_and_records_no_move_as_refused(site, lease):
    site.court.rules(replace(SAN, mode=RuleMode.AUDIT))
    verdict, took_s = site.ask()
    assert verdict.effect is Effect.WOULD_REFUSE and took_s < 0.5
    site.tell(lease)
    site.at[site.now_s + 3] = lambda: site.end(B)
    assert site.ask()[0].effect is Effect.PERMIT


def test_a_note_about_an_earlier_lease_keeps_nobody(site, lease):
    site.tell(replace(lease, token=lease.token - 1))
    assert site.ask()[1] < 1.5


def test_a_note_frees_nothing_and_costs_a_program_one_deadline(site, lease):
    site.tell(lease, site.node.store.hold(A1))
    verdict, took_s = site.ask()
    assert refuses(verdict) and verdict.blocking and 17 < took_s < 19
    assert site.ask(entry(dev=PART))[1] == 0


def test_a_program_that_tries_many_disks_waits_once(site, lease):
    site.node.store.hold(A1)
    took_s = [site.ask(entry(dev=dev))[1] for dev in (SECOND, SECOND, PART)]
    assert took_s[0] > 1 and sum(took_s[1:]) < 0.1
    assert site.ask(entry(dev=PART, tgid=4194306))[1] > 1, "another program may come after another umount"


def test_an_earlier_refusal_spoils_no_later_move_by_the_same_program(site, lease):
    site.node.store.hold(A1)
    site.ask(entry(dev=PART))
    site.now_s += 2
    site.at[site.now_s + 0.5] = lambda: site.end(B)
    assert site.ask()[0].effect is Effect.PERMIT


def test_nobody_waits_for_a_holder_that_is_gone(site, lease):
    site.tell(lease)
    del site.node.store.present[OTHER.node]
    assert site.ask()[1] == 0


def test_a_store_that_falls_silent_leaves_the_refusal_its_holder(site, lease):
    site.at[0.3] = lambda: setattr(site.node.store, "out_of_reach", True)
    assert site.ask()[0].blocking[0].lease == lease


def test_an_explicit_wait_of_nothing_refuses_at_once_and_has_the_digest_of_none(site, lease):
    rule = '[[rule]]\nid = "san"\non = ["mount"]\nmatch = { device = "wwn-*" }\n'
    policy = parse(rule + 'wait = "0s"\n')
    assert policy.digest == parse(rule).digest
    site.court.rules(*policy.rules)
    site.tell(lease)
    assert site.ask()[1] == 0


def test_an_explicit_wait_is_not_lengthened(site, lease):
    site.court.rules(replace(SAN, wait_s=0.1))
    site.tell(lease)
    assert site.ask()[1] == 0


def test_a_full_note_fits_the_facts_of_a_store():
    leases = [Lease(B, Mode.EX, OTHER, token, "") for token in range(release_notices._ENTRIES_PER_NOTE)]
    note = Lease(NOTE, Mode.CW, OTHER, 1, "", facts=trim_facts({"for": "", "guest": "", **listing(leases)}))
    assert all(len(entry_in_notes(lease, [note])) == 11 for lease in leases)
    assert not entry_in_notes(replace(leases[0], holder=ME), [note])


def close(holder):
    holder.on_event(SimpleNamespace(kind=EventKind.USE_END, dev=SECOND))


def nothing(_holder):
    pass


def told_after_a_close(site, facts, steps, turns=15):
    """Close B here, and return the end of its entry after each later step. A step is given the holder."""
    node = site.node

    async def scenario():
        holder = ReleaseNotices(node.devices, node.leases, site.wishes)
        (mine,) = (await node.leases.acquire(node.devices.known[SECOND].device, 1, facts, budget_s=5)).leases
        close(holder)
        task = asyncio.create_task(holder.run())
        told = []
        for step in steps:
            step(holder)
            await turn(turns)
            told.append(entry_in_notes(mine, [x for x in node.store.records.values() if x.resource.lun == WISHES])[9:])
        task.cancel()
        await asyncio.wait([task])
        return told

    return run(scenario())


def test_a_holder_withdraws_its_note_when_the_disk_is_used_again(site):
    assert told_after_a_close(site, {}, [nothing, lambda _: site.node.count(SECOND, 1)]) == ["01", ""]


def test_a_use_between_two_checks_changes_the_entry(site):
    assert told_after_a_close(site, {}, [nothing, close, nothing]) == ["01", "02", "02"]


def test_a_program_that_opens_its_disk_all_the_time_costs_few_notes(site):
    assert told_after_a_close(site, {}, [close] * 50 + [nothing] * 9, turns=1)[-1] == "04"
    assert site.node.store.calls.count("acquire") == 1 + 4


@pytest.mark.parametrize("number_is_reused", [False, True])
@pytest.mark.parametrize(("name", "announced"), [("dm-5", True), ("md5", True), ("sdx", False)])
def test_a_map_that_goes_has_ended_its_use_but_a_disk_has_not(site, name, announced, number_is_reused):
    node = site.node

    async def entry(mine):
        await turn(15)
        return entry_in_notes(mine, [x for x in node.store.records.values() if x.resource.lun == WISHES])

    async def scenario():
        holder = ReleaseNotices(node.devices, node.leases, site.wishes)
        mine = (await node.hold(node.devices.known[SECOND].device)).leases[0]
        node.add(replace(node.there[SECOND], name=name))
        node.used[SECOND] = Usage(mounted_at=["/srv"])
        node.devices.classifier.record_use(SECOND, node.used[SECOND])
        task = asyncio.create_task(holder.run())
        assert not await entry(mine)
        gone = node.there.pop(SECOND)
        node.devices.classifier.forget(SECOND)
        if number_is_reused:
            node.add(replace(gone, resources=(ResourceId("another"),)))
        assert bool(await entry(mine)) == announced
        task.cancel()
        await asyncio.wait([task])

    run(scenario())


def test_a_poll_announces_the_close_of_an_older_use_and_the_removal_keeps_that_entry(site, monkeypatch):
    node = site.node
    polls = asyncio.Queue()
    monkeypatch.setattr(release_notices, "tick", lambda _: polls.get())

    async def after_a_poll(mine):
        polls.put_nowait(None)
        await turn(15)
        return entry_in_notes(mine, [x for x in node.store.records.values() if x.resource.lun == WISHES])

    async def scenario():
        holder = ReleaseNotices(node.devices, node.leases, site.wishes)
        mine = (await node.hold(node.devices.known[SECOND].device)).leases[0]
        node.add(replace(node.there[SECOND], name="dm-5"))
        node.used[SECOND] = Usage(mounted_at=["/srv"])
        node.devices.classifier.record_use(SECOND, node.used[SECOND])
        tasks = [asyncio.create_task(each()) for each in (holder.run, holder.watch_older_uses)]
        assert not await after_a_poll(mine)
        node.devices.uses.older.start(lambda _: False)  # the kernel counts no opener
        assert (first := await after_a_poll(mine))
        del node.there[SECOND]
        node.devices.scanner.scan_all_blocking()
        assert await after_a_poll(mine) == first
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    run(scenario())


def test_a_holder_withdraws_its_note_when_the_release_is_stuck(site):
    assert told_after_a_close(site, {}, [nothing, lambda _: setattr(site, "now_s", 20)]) == ["01", ""]


def test_a_note_is_written_once_the_store_answers(site):
    steps = [lambda _, away=away: setattr(site.node.store, "out_of_reach", away) for away in (True, False)]
    assert told_after_a_close(site, {}, steps) == ["", "01"]


def test_the_volume_of_a_pod_costs_no_note(site):
    assert told_after_a_close(site, {"claim": "default/data"}, [nothing]) == [""]
