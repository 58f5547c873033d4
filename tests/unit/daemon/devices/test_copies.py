# SPDX-License-Identifier: GPL-2.0-or-later
"""On a LUN that a rule calls a copy, a mark refuses only if it changes. The LUN's own lease counts as ever."""

from __future__ import annotations

import struct
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest
from lab_marks import PV, mmp, ocfs2, sanlock
from lab_node import BOTH, OTHER, PART, SAN, SECOND, B
from lab_reserving import story
from lab_waiting import LONG_S

from enforcer.daemon.checks import marks
from enforcer.daemon.leases.grant.eviction_checks import check_before_eviction
from enforcer.daemon.leases.grant.sharing import LeaseTerms
from enforcer.model import request_clock
from enforcer.model.clean_release import CleanRelease
from enforcer.model.disks.resource import UseKind
from enforcer.model.lease import COPY, Denied, Granted, HeldLease, LeaseStatus, Liveness
from enforcer.model.reservations.reservation import KEY_MARK
from enforcer.policy.rules import Match, RuleMode
from enforcer.storage.marks import recovery, reservation
from enforcer.storage.marks.marks import Mark
from enforcer.storage.marks.mmp import FSCK
from enforcer.stores.refusals import make_refusal
from tools.rig.disks import Does
from tools.rig.labels import ext4_head

COPIES = replace(SAN, id="copies", match=Match(device=(B.lun,)), copy=True)


def mounted(update_s=5, check_s=10, beat=30):
    disk = bytearray(mmp("origin", beat=beat))
    struct.pack_into("<H", disk, 1024 + 0x166, update_s)
    struct.pack_into("<H", disk, 5 * 1024 + 0x70, check_s)
    return bytes(disk)


def lock_space(io_timeout_s):
    return struct.pack("<4I5Q48s48sQ14xH", 0x12212010, 0, 0, 512, 0, 0, 1, 1, 0, b"space", b"origin", 9, io_timeout_s)


class Copy:
    """The second LUN. Each look at its marks takes a second. ``content(now_s)`` is what stands on it."""

    def __init__(self, court, monkeypatch):
        self.node = court.node
        self.now_s = 0
        self.content = lambda _: mounted()
        court.rules(COPIES, SAN)
        self.node.disks.first[Does.MARKS, SECOND] = self._look
        monkeypatch.setattr(marks, "time", SimpleNamespace(time=time.time, monotonic=lambda: self.now_s))
        monkeypatch.setattr(marks, "WATCH_S", 0.001)

    def _look(self):
        self.now_s += 1
        self.node.disks.write(SECOND, 0, self.content(self.now_s))

    async def asks(self, deadline_s=200):
        with request_clock.running(deadline_s):
            return await self.node.leases.acquire(self.node.there[SECOND], 1, {}, budget_s=LONG_S)


@pytest.fixture
def copy(court, monkeypatch):
    return Copy(court, monkeypatch)


@pytest.mark.parametrize("inherited", [mounted(), PV, ocfs2(3), sanlock(2), lock_space(1)], ids=range(5))
@story
async def test_a_mark_of_the_origin_refuses_and_names_the_key_last_until_that_is_set(copy, court, inherited):
    copy.content = lambda _: inherited
    court.rules(SAN)
    remedy = (await copy.asks()).remedy
    assert remedy.startswith("first look for the other machine") and "set copy = true in its rule; otherwise" in remedy
    court.rules(COPIES, SAN)
    assert isinstance(await copy.asks(), Granted)


@pytest.mark.parametrize(
    ("content", "still_s"),
    [
        (mounted(), 11),
        (mounted(update_s=1, check_s=0), 6),
        (mounted(update_s=20), 41),
        (mounted(check_s=30), 31),
        (mounted(beat=FSCK), 121),
        (lock_space(10), 41),
    ],
    ids=["default", "shortest", "long", "slow disk", "fsck", "sanlock"],
)
@story
async def test_a_mark_is_watched_for_two_of_its_own_intervals(copy, content, still_s):
    copy.content = lambda _: content
    assert isinstance(await copy.asks(), Granted)
    assert copy.now_s == still_s + 2  # the first look and the last one do not count


@story
async def test_a_mark_that_changes_late_in_the_watch_refuses_and_names_no_key(copy):
    copy.content = lambda now_s: mounted(beat=1 + now_s // 10)
    denied = await copy.asks()
    assert denied.veto == "ext4-mmp" and denied.reason.endswith("still being written") and "copy" not in denied.remedy


@pytest.mark.parametrize("changes", [False, True])
@story
async def test_a_watch_that_is_longer_than_the_deadline_goes_on_until_the_next_try(copy, changes):
    copy.content = lambda now_s: mounted(update_s=20, beat=1 + changes * (now_s // 20))
    denied = await copy.asks(deadline_s=20)
    assert "must stay unchanged for 41 s" in denied.reason and denied.remedy.startswith("try again in 41 s")
    await copy.node.leases.releaser.release_unused()
    assert not copy.node.store.ours()
    copy.now_s += 41
    assert isinstance(await copy.asks(deadline_s=20), Denied) is changes


@pytest.mark.parametrize(("key", "written", "works"), [(False, False, False), (True, False, True), (True, True, False)])
@story
async def test_the_record_of_an_older_copy_does_not_refuse_a_newer_one(copy, court, key, written, works):
    court.rules(replace(COPIES, copy=key))
    record = CleanRelease(B, "node-1", "noon", str(recovery.parse_state(ext4_head(b"u", mounts=1, mounted_s=100))))
    copy.node.leases.mark_checker.clean_releases.on_grant(Granted(1, (), True, (record,)))
    copy.content = lambda now_s: ext4_head(b"u", mounts=2 + written * now_s, mounted_s=200, needs_recovery=True)
    outcome = await copy.asks()
    assert isinstance(outcome, Granted) if works else outcome.veto == "ext4-recovery"


@story
async def test_the_key_waives_neither_the_lease_nor_a_reservation(copy, monkeypatch):
    copy.node.store.hold(B)
    assert (await copy.asks()).status is LeaseStatus.ELSEWHERE
    copy.node.store.records.clear()
    reserved = Mark(reservation.LAYER, "", "iqn.other", "reserved", excusable=False)
    monkeypatch.setattr(reservation, "read_marks", lambda *_: (reserved,))
    denied = await copy.asks()
    assert denied.veto == reservation.LAYER and "copy" not in denied.remedy


@story
async def test_a_volume_on_a_copy_and_on_another_lun_makes_that_one_no_copy(copy):
    copy.content = lambda _: b""
    copy.node.add(BOTH)
    copy.node.disks.write(PART, 0, PV)
    assert (await copy.node.refused(copy.node.there[PART])).veto == "lvm-system-id"


@story
async def test_only_the_lease_of_a_copy_publishes_that_to_other_nodes(copy):
    await copy.asks()
    await copy.node.take(copy.node.there[PART])
    assert [COPY in facts for facts in copy.node.store.facts] == [True, False]


@story
async def test_nobody_is_evicted_before_the_mark_has_stood_still(copy):
    denied = make_refusal((HeldLease(copy.node.store.hold(B, OTHER), Liveness.PREEMPTIBLE),))
    assert (await check_before_eviction(copy.node.leases.mark_checker, denied, [B], LeaseTerms())).veto == "ext4-mmp"
    copy.now_s += 11
    assert await check_before_eviction(copy.node.leases.mark_checker, denied, [B], LeaseTerms()) is None


_MOUNTS = frozenset({UseKind.MOUNT})


@pytest.mark.parametrize(
    ("rules", "is_copy"),
    [
        ((replace(COPIES, on=_MOUNTS, mode=RuleMode.AUDIT), SAN), True),
        ((replace(SAN, id="off", on=_MOUNTS, mode=RuleMode.OFF), COPIES), True),
        ((replace(SAN, on=_MOUNTS, mode=RuleMode.AUDIT), COPIES), False),
        ((replace(SAN, mode=RuleMode.OFF), COPIES), False),
    ],
    ids=["before a stricter rule", "behind one that is partly off", "behind a milder rule", "never reached"],
)
@story
async def test_the_first_rule_that_leases_a_lun_says_whether_it_is_a_copy(court, rules, is_copy):
    court.rules(*rules)
    assert court.node.leases.mark_checker.are_copies([B]) is is_copy


@story
async def test_a_reservation_of_ours_names_the_lun_as_its_holder_knows_it(copy, monkeypatch):
    holder = [reservation.Registrant(KEY_MARK | 1, True, "iqn.other")]
    real = reservation.read_marks
    monkeypatch.setattr(
        reservation,
        "read_marks",
        lambda _, *more: real(lambda action: reservation.encode_answer(action, 5, holder), *more),
    )
    copy.content = lambda _: b""
    assert (await copy.asks()).remedy.endswith(f"on its holder: enforcer reservation clear {B.lun}")
