# SPDX-License-Identifier: GPL-2.0-or-later
"""Verdicts: what is guarded needs the lease whatever the rules list, and whatever is not clear is refused."""

from __future__ import annotations

import asyncio
import errno
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import lab_court
import pytest
from lab_court import BROKEN, LATE, LOCAL, MISTAKE, ONLY_SWAP, TABLE, Court, entry, mount, refuses
from lab_marks import mmp
from lab_node import OTHER, PART, SAN, SECOND, B, disk, run
from lab_waiting import in_vain

from enforcer.daemon.judging import deadline_judge
from enforcer.daemon.requests import default_wait
from enforcer.daemon.requests.request import AskEntry
from enforcer.daemon.requests.stages import agreement_stage as module
from enforcer.daemon.requests.stages import self_test
from enforcer.kernel import abi
from enforcer.kernel.abi import AskFlag, GuardState, Op
from enforcer.model.disks.resource import ResourceId
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.policy.rules import FailMode, Implicit, Mask, Match, Rule, RuleMode, RuleSubject
from enforcer.policy.rules import RuleVerdict as Wants
from enforcer.storage.dmtable import DmTableError
from enforcer.storage.filesystems.companions import Companions
from enforcer.util.clock import boot_ns
from enforcer.util.errors import StoreUnavailable

ONLY_OTHER = replace(SAN, match=replace(SAN.match, subject=RuleSubject(comm=Mask("other"))))
FREE_FOR_PROG = Rule("free", SAN.on, RuleMode.OFF, replace(SAN.match, subject=RuleSubject(comm=Mask("prog"))))


def test_a_permit_has_the_lease(court: Court) -> None:
    intent, verdict = court.judge(entry())
    assert (verdict.effect, verdict.source, verdict.errno) == (Effect.PERMIT, Source.STORE, 0)
    assert verdict.token == court.node.store.ours()[B] and court.node.state(SECOND) is GuardState.LIVE
    assert (verdict.rule, verdict.generation, verdict.store) == ("san", 7, "fake")
    assert set(verdict.stages_ns) == {"classify", "policy", "store"} and intent.device is not None
    assert court.node.store.facts == [{"comm": "prog", "kind": "write-open", "uid": "0"}]


def test_a_mark_on_the_disk_is_named_as_the_source(court: Court) -> None:
    court.node.disks.write(SECOND, 0, mmp("node-2"))
    court.rules(replace(SAN, wait_s=5.0))
    _, verdict = court.judge(entry())
    assert refuses(verdict) and (verdict.source, verdict.veto) == (Source.VETO, "ext4-mmp")
    assert "end its use on node-2" in verdict.remedy
    assert "node-2" in verdict.reason and verdict.blocking == () and court.node.looked() == [SECOND]  # no wait for it
    court.rules(replace(SAN, mode=RuleMode.AUDIT))
    assert court.judge(entry())[1].effect is Effect.WOULD_REFUSE


def test_what_two_nodes_use_is_refused_although_the_lease_is_here(court: Court) -> None:
    assert court.judge(entry())[1].effect is Effect.PERMIT
    court.node.devices.entries.set_double_uses({B: "in use on two nodes: sdz is mounted on node-2"})
    _, verdict = court.judge(entry())
    assert refuses(verdict) and verdict.reason.startswith("in use on two nodes") and "enforcer who" in verdict.remedy
    court.rules(replace(SAN, mode=RuleMode.AUDIT))
    assert court.judge(entry())[1].effect is Effect.WOULD_REFUSE


@pytest.mark.parametrize(
    ("comm", "remedy"),
    [
        ("sg_persist", "end its use on node-2; or, only to read: sg_persist --readonly"),
        ("sg_get_lba_stat", "end its use on node-2; or, only to read: sg_get_lba_status --readonly"),
        ("dd", ""),
    ],
)
def test_a_program_that_may_only_want_to_read_gets_a_hint(court: Court, comm: str, remedy: str) -> None:
    court.node.store.hold(B)
    _, verdict = court.judge(entry(comm=comm.encode()))
    assert refuses(verdict) and verdict.remedy == remedy


def test_a_stranded_lease_is_named_first_to_a_caller_that_may_only_want_to_read(court: Court) -> None:
    court.node.store.hold(B)
    del court.node.store.present[OTHER.node]
    _, verdict = court.judge(entry(comm=b"sg_persist"))
    assert verdict.remedy.startswith("enforcer fence confirm node-2 --boot-id boot-9; or, only to read: sg_persist")


def test_what_no_rule_matches_passes_without_the_store(court: Court) -> None:
    _, verdict = court.judge(entry(dev=LOCAL))
    assert verdict.effect is Effect.PERMIT and court.node.store.calls == []


@pytest.mark.parametrize(
    "rules",
    [
        pytest.param((ONLY_SWAP,), id="this use is in no rule"),
        pytest.param((ONLY_OTHER,), id="who"),
        pytest.param((FREE_FOR_PROG, SAN), id="off for this caller"),
    ],
)  # grouped by meaning  # fmt: skip
def test_a_pass_for_a_guarded_device_needs_the_lease(court: Court, rules: tuple[Rule, ...]) -> None:
    court.rules(*rules)
    _, verdict = court.judge(entry())
    assert verdict.effect is Effect.PERMIT and verdict.token == court.node.store.ours()[B]
    court.node.store.records.clear()
    court.node.build()
    court.node.store.hold(B)
    _, verdict = court.judge(entry())
    assert refuses(verdict) and verdict.blocking


def test_a_refusal_says_errno_holder_and_reason(court: Court) -> None:
    court.rules(replace(SAN, errno=errno.EACCES))
    court.node.store.hold(B)
    _, verdict = court.judge(entry())
    assert refuses(verdict, errno.EACCES) and verdict.source is Source.STORE
    assert verdict.reason == "in use on node-2 since 2026-01-01T00:00:00Z" and verdict.rule == "san"
    assert [held.lease.holder for held in verdict.blocking] == [OTHER]


def test_a_refusal_uses_the_message_of_the_rule(court: Court) -> None:
    court.rules(replace(SAN, message="{device} for {fstype} on {target}: {holder} has it since {since}, not {node}"))
    court.node.store.hold(B)
    _, verdict = court.judge(mount())
    assert verdict.reason == "sdb for ext4 on /srv: node-2 has it since 2026-01-01T00:00:00Z, not node-1"


def test_stranded_is_reported_with_our_message(court: Court) -> None:
    court.rules(replace(SAN, message="ask {holder}"))
    court.node.store.hold(B)
    del court.node.store.present[OTHER.node]
    _, verdict = court.judge(entry())
    assert refuses(verdict) and "stranded" in verdict.reason and "boot-9" in verdict.reason
    assert verdict.remedy == "enforcer fence confirm node-2 --boot-id boot-9"


def test_a_silent_store_is_reported_with_our_message(court: Court) -> None:
    court.rules(replace(SAN, message="ask {holder}"))
    court.node.store.out_of_reach = True
    _, verdict = court.judge(entry())
    assert refuses(verdict) and verdict.reason == "the lease store did not answer"


def test_an_error_of_the_store_is_a_refusal(court: Court, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: object, **__: object) -> None:
        raise StoreUnavailable("no", hint="look there")

    monkeypatch.setattr(court.node.leases, "acquire", fail)
    _, verdict = court.judge(entry())
    assert refuses(verdict) and (verdict.reason, verdict.remedy) == ("no", "look there")


def test_audit_reports_and_lets_pass(court: Court) -> None:
    court.rules(replace(SAN, mode=RuleMode.AUDIT))
    court.node.store.hold(B)
    _, verdict = court.judge(entry())
    assert (verdict.effect, verdict.errno) == (Effect.WOULD_REFUSE, errno.EBUSY)


def test_a_rule_that_denies_asks_no_store(court: Court) -> None:
    court.rules(replace(SAN, verdict=Wants.REFUSE, errno=errno.EPERM))
    _, verdict = court.judge(entry())
    assert refuses(verdict, errno.EPERM) and verdict.source is Source.POLICY and court.node.store.calls == []


def test_a_system_device_is_never_refused(court: Court) -> None:
    court.node.add(disk(SECOND, "sdb", B, system="holds /usr"))
    court.node.store.hold(B)
    _, verdict = court.judge(entry())
    assert (verdict.effect, verdict.source) == (Effect.PERMIT, Source.SYSTEM)


def test_a_device_with_a_problem_is_refused_by_name(court: Court) -> None:
    _, verdict = court.judge(entry(dev=BROKEN))
    assert refuses(verdict) and "its paths disagree" in verdict.reason and court.node.store.calls == []


def test_what_changed_since_is_checked_again(court: Court) -> None:
    """The number is another device by now; the table told of the old one."""
    court.node.there[LOCAL] = disk(LOCAL, "sdc", ResourceId("wwn-c"))
    _, verdict = court.judge(entry(dev=LOCAL))
    assert set(court.node.store.ours()) == {ResourceId("wwn-c")} and verdict.effect is Effect.PERMIT


def test_a_holder_that_is_about_to_release_is_waited_for(court: Court, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "POLL_S", 0.02)
    court.rules(replace(SAN, wait_s=5.0))
    court.node.store.hold(B)

    async def scenario() -> Verdict:
        judging = asyncio.create_task(court.judging(entry()))
        await asyncio.sleep(0.1)
        assert not judging.done()
        court.node.store.records.clear()
        return (await judging)[1]

    assert run(scenario()).effect is Effect.PERMIT


@pytest.mark.parametrize(("wait_s", "deadline_s"), [(0.1, 5), (60, 0.1), (0, 5)])
def test_waiting_ends(court: Court, monkeypatch: pytest.MonkeyPatch, wait_s: float, deadline_s: float) -> None:
    monkeypatch.setattr(module, "POLL_S", 0.02)
    court.rules(replace(SAN, wait_s=wait_s), deadline_s=deadline_s)
    court.node.store.hold(B)
    began, pauses = boot_ns(), list[float]()

    async def pause(seconds: float) -> None:
        pauses.append(max(seconds, 0))
        await asyncio.sleep(0)

    # Only the request's own pauses move its clock, so a slow machine does not count as waiting.
    for user in (default_wait, module):
        monkeypatch.setattr(user, "asyncio", SimpleNamespace(sleep=pause))
    for user in (lab_court, deadline_judge, default_wait, module):
        monkeypatch.setattr(user, "boot_ns", lambda: began + round(sum(pauses) * 1e9))
    assert refuses(court.judge(entry())[1]) and sum(pauses) <= min(wait_s, deadline_s)


@pytest.mark.parametrize("told", [mount(), mount(op=Op.SB_ALLOC), entry()])
def test_without_an_answer_a_guarded_device_is_refused(court: Court, told: AskEntry) -> None:
    """EAGAIN says that another try may help. Only for a mount it says nothing else."""
    assert refuses(court.without_verdict(told, LATE), errno.EBUSY if told.op is Op.FILE_OPEN else errno.EAGAIN)
    assert refuses(court.without_verdict(told, MISTAKE))


@pytest.mark.parametrize("op", [Op.SB_MOUNT, Op.SB_ALLOC])
def test_without_an_answer_a_mount_under_a_live_lease_is_left_to_the_kernel(court: Court, op: Op) -> None:
    assert court.judge(entry())[1].token
    assert court.without_verdict(mount(op=op), LATE).left_to_kernel
    assert refuses(court.without_verdict(mount(PART, op), LATE), errno.EAGAIN)


@pytest.mark.parametrize("told", [mount(), mount(LOCAL)], ids=["its device", "its journal"])
def test_a_lease_that_the_late_request_has_taken_does_not_let_it_in(
    court: Court, monkeypatch: pytest.MonkeyPatch, told: AskEntry
) -> None:
    """The cluster manager is asked again after a slow store, and may object."""
    court.beside = Companions((SECOND,) if told.dev == LOCAL else ())
    acquire = court.node.leases.acquire

    async def late(*arguments: Any, **more: Any) -> None:
        await acquire(*arguments, **more)
        raise TimeoutError

    monkeypatch.setattr(court.node.leases, "acquire", late)
    assert refuses(court.judge(told)[1], errno.EAGAIN) and court.node.state(SECOND) is GuardState.LIVE


@pytest.mark.parametrize("on_deadline", FailMode)
@pytest.mark.parametrize("error", [LATE, MISTAKE])
@pytest.mark.parametrize(
    "told",
    [mount(LOCAL), mount(None), mount(None, fstype=b"nfs"), entry(dev=LOCAL), entry(dev=None), TABLE, entry(Op.LOOP)],
)
def test_without_an_answer_all_else_is_left_to_the_kernel(
    court: Court, told: AskEntry, error: Exception, on_deadline: FailMode
) -> None:
    court.rules(SAN, on_deadline=on_deadline)
    verdict = court.without_verdict(told, error)
    assert verdict.left_to_kernel and not verdict.final and not verdict.token


def test_audit_of_one_device_is_not_audit_of_all(court: Court) -> None:
    court.rules(replace(SAN, mode=RuleMode.AUDIT, match=Match(device=("wwn-b*",))), replace(SAN, id="a"))
    assert court.without_verdict(entry(), MISTAKE).effect is Effect.WOULD_REFUSE
    assert court.without_verdict(mount(), MISTAKE).left_to_kernel  # whose guard records it
    assert court.without_verdict(entry(dev=PART), MISTAKE).effect is Effect.REFUSE


def test_at_the_deadline_the_limit_is_reported(court: Court) -> None:
    verdict = court.without_verdict(mount(), LATE)
    assert verdict.source is Source.DEADLINE and verdict.default == "on_deadline" and "20 s" in verdict.reason


def test_at_the_deadline_nothing_is_recorded_of_what_was_found_half(
    court: Court, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The device behind a path is known by then; the other stages were not asked about it."""
    court.paths[b"/dev/disk"] = SECOND
    court.rules(SAN, deadline_s=3600.0)  # so no slow stage before the store can reach it
    asked = []

    async def silent(*_: object, **__: object) -> None:
        asked.append(True)
        await asyncio.Event().wait()

    monkeypatch.setattr(court.node.leases, "acquire", silent)
    intent, verdict = run(in_vain(court.judging(mount(None, source=b"/dev/disk")), lambda: asked))
    assert refuses(verdict, errno.EAGAIN) and verdict.source is Source.DEADLINE
    assert (intent.dev, intent.device, intent.source) == (None, None, "/dev/disk")


def test_the_daemons_own_test_is_answered_before_any_other_stage(court: Court) -> None:
    court.rules(replace(SAN, verdict=Wants.REFUSE))
    intent, verdict = court.judge(mount(fstype=self_test.FSTYPE))
    assert refuses(verdict, self_test.ERRNO) and not verdict.final and intent.device is None


def test_unknown_may_be_let_through_but_not_past_a_rule(court: Court) -> None:
    court.rules(SAN, unknown=Implicit.PERMIT)
    court.table = DmTableError("unreadable")
    assert court.judge(TABLE)[1].effect is Effect.PERMIT  # the guard judges each device that the kernel then opens
    assert refuses(court.judge(entry(dev=BROKEN))[1])


def test_a_request_is_copied_out_of_the_kernels_table() -> None:
    raw = abi.Ask(op=Op.SB_MOUNT, intent=3, tid=7, tgid=6, dev=SECOND.to_kernel(), flags=2 | 1 << 20)
    raw.fstype[:4] = list(b"ext4")
    copied = AskEntry.from_kernel(raw)
    raw.fstype[:4] = list(b"XXXX")
    assert (copied.dev, copied.fstype, copied.flags) == (SECOND, b"ext4", AskFlag.READ_ONLY)
    with pytest.raises(ValueError, match="99"):
        AskEntry.from_kernel(abi.Ask(op=99))


@pytest.mark.parametrize(
    ("told", "final"),
    [
        (mount(None, source=b"/dev/none"), False),
        (mount(None, op=Op.SB_ALLOC), True),
        (mount(LOCAL), True),
        (mount(), True),
    ],
)
def test_a_permit_without_a_device_is_not_final(court: Court, told: AskEntry, final: bool) -> None:
    assert court.judge(told)[1].final is final


def test_what_a_rule_says_of_a_type_without_a_device_is_final(court: Court) -> None:
    court.rules(Rule("off", SAN.on, RuleMode.OFF, Match(fstype=("9p",))))
    _, verdict = court.judge(mount(None, fstype=b"9p"))
    assert (verdict.effect, verdict.rule, verdict.final) == (Effect.PERMIT, "off", True)
