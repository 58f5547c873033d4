# SPDX-License-Identifier: GPL-2.0-or-later
"""Callers that wait: one answer and one record for each request, whatever signals come between."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

import pytest
from lab_waiting import HANG_S, pass_s

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.judging import pending as module
from enforcer.daemon.judging.deadline_judge import DeadlineJudge
from enforcer.daemon.judging.pending import PendingRequests
from enforcer.daemon.prepare.preparation import MountPreparation
from enforcer.daemon.requests import callers
from enforcer.daemon.requests.judge import NO_PODS, Judge, VolumeStages
from enforcer.daemon.requests.request import Request
from enforcer.daemon.requests.stages.self_test import ERRNO, FSTYPE
from enforcer.kernel import abi
from enforcer.kernel.tables import start_ticks
from enforcer.model.intent import Effect, Intent, Source, Verdict
from enforcer.policy.rules import Defaults, Policy
from enforcer.util.clock import boot_ns

TID = os.getpid()
PERMIT = Verdict(Effect.PERMIT, 0, Source.STORE, "the lease is held here", store="etcd")
REFUSE = Verdict(Effect.REFUSE, errno.EBUSY, Source.STORE, "in use on node-2", store="etcd")


@dataclass
class Kernel:
    """The kernel's table, a stage whose verdict the test gives, and everything that comes out."""

    table: dict[int, abi.Ask] = field(default_factory=dict)
    verdict: asyncio.Future[Verdict] = field(default_factory=asyncio.Future)
    judged: int = 0
    answers: list[tuple[int, abi.Reply]] = field(default_factory=list)
    short: list[int] = field(default_factory=list)
    done: list[tuple[int, Verdict]] = field(default_factory=list)
    over: list[int] = field(default_factory=list)  # requests whose permits are over
    began_to_read: list[int] = field(default_factory=list)
    deadline_s: float = 20.0

    def __post_init__(self) -> None:
        policy = CurrentPolicy(Policy(defaults=Defaults(deadline_s=self.deadline_s), generation=4))
        devices: Any = SimpleNamespace(known={})
        stage: Any = SimpleNamespace(
            judge=None, resolve=self.find, pass_carrier=None, decide=None, check_leasable=None, choose=None
        )
        stage.await_path, stage.wait = None, self.find
        stage.recheck_refusal = lambda _, refusal: asyncio.sleep(0, refusal)
        stage.has_lost_name = lambda _: False
        stage.namespaces = lambda _: asyncio.sleep(0)
        nothing = MountPreparation(policy, stage, self.find, stage)
        stages = Judge(
            stage,
            stage,
            stage,
            stage,
            stage,
            VolumeStages(stage, stage, stage, stage, reload=lambda judge, request: judge(request)),
            SimpleNamespace(forget_gone_readers=stage.namespaces, judge=None),
            new_disks=stage,
            namespaces=stage.namespaces,
            compared_disks=stage,
            paths=stage,
            cut_maps=stage,
            pods=NO_PODS,
            pools=stage,
            dead_maps=stage,
            early_reads=SimpleNamespace(record=None),
            under_lease=stage,
            luks=stage,
            outdated=lambda _: asyncio.sleep(0),
        )
        judge = DeadlineJudge(stages, nothing, policy, devices, "etcd", leased=lambda _: False)
        tables: Any = SimpleNamespace(asks=self.table)
        recorder: Any = SimpleNamespace(prefetch_caller=self.began_to_read.append, record_verdict=self.record)
        self.requests = PendingRequests(tables, judge, self.over.append, recorder, self.answer)

    async def find(self, _request: Request) -> Verdict:
        self.judged += 1
        return await asyncio.shield(self.verdict)

    def record(self, intent: Intent, verdict: Verdict, _began: int, _read: object) -> None:
        self.done.append((intent.id, replace(verdict, stages_ns={})))

    def answer(self, read: int, value: bytes) -> None:
        if value:
            self.answers.append((read, abi.Reply.from_buffer_copy(value)))
        else:
            self.short.append(read)

    def ask(self, read: int, *, op: abi.Op = abi.Op.SB_MOUNT, fstype: bytes = b"", **more: int) -> None:
        """A gate holds our thread. ``more``: fields of the kernel's entry; ``number`` is that of the request."""
        told = {"intent": more.pop("number", 1), "nonce": 100, **more}
        start_ns = start_ticks(TID) * 10_000_000
        raw = self.table[TID] = abi.Ask(
            asked_ns=boot_ns(), start_ns=start_ns, op=op, tid=TID, tgid=TID, syscall_nr=165, **told
        )
        raw.fstype[: len(fstype)] = list(fstype)
        self.requests.on_ask(TID, read)

    def says(self, verdict: Verdict) -> None:
        self.verdict.set_result(verdict)


Scenario = Callable[[Kernel], Coroutine[Any, Any, None]]


def play(scenario: Scenario, **more: float) -> Kernel:
    async def whole() -> Kernel:
        kernel = Kernel(**more)
        try:
            async with asyncio.timeout(HANG_S):
                await scenario(kernel)
        finally:
            await kernel.requests.close()
        return kernel

    return asyncio.run(whole())


class Clock:
    """What the daemon takes for the boot clock: it stands still unless a test lets time pass."""

    def __init__(self) -> None:
        self.ns = boot_ns()

    def __call__(self) -> int:
        return self.ns

    async def go(self, seconds: float) -> None:
        """On, in steps that are short enough for whoever looks again and again."""
        for _ in range(round(seconds / 0.05)):
            self.ns += 50_000_000
            pass_s(0.05)
            await turn()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    monkeypatch.setattr(module, "boot_ns", made)
    return made


async def turn(times: int = 5) -> None:
    for _ in range(times):
        await asyncio.sleep(0)


def test_when_the_daemon_ends_nobody_waits_for_the_rest_of_it() -> None:
    async def scenario(kernel: Kernel) -> None:
        kernel.ask(11)
        await turn()
        assert kernel.requests.waiting_count() == 1

    kernel = play(scenario)
    assert kernel.short == [11] and not kernel.requests.waiting_count()


@pytest.mark.parametrize("op", [abi.Op.FILE_OPEN, abi.Op.SB_MOUNT])
def test_a_writer_does_not_inherit_the_permit_of_its_interrupted_read(op: abi.Op) -> None:
    async def scenario(kernel: Kernel) -> None:
        kernel.ask(1, op=op, flags=abi.AskFlag.READ_ONLY)
        kernel.requests.on_interrupt(1)
        kernel.says(PERMIT)
        await turn(20)
        kernel.verdict = asyncio.Future()
        kernel.says(REFUSE)
        kernel.ask(2, op=op)
        await turn(20)

    assert [(read, reply.verdict) for read, reply in play(scenario).answers] == [(2, -errno.EBUSY)]


def test_one_request_one_answer_one_record() -> None:
    async def scenario(kernel: Kernel) -> None:
        kernel.ask(11, nonce=77, number=3)
        await turn()
        assert kernel.requests.waiting_count() == 1 and not kernel.answers
        kernel.says(PERMIT)
        await turn()

    kernel = play(scenario)
    ((read, reply),) = kernel.answers
    assert (read, reply.nonce, reply.intent, reply.verdict) == (11, 77, 3, 0)
    assert kernel.done == [(3, PERMIT)] and kernel.requests.waiting_count() == 0
    assert kernel.requests.counts == {"asks": 1, "joined": 0, "permits": 1, "refusals": 0, "would_refuse": 0}


def test_a_permit_that_a_later_gate_judges_again_has_no_record() -> None:
    async def scenario(kernel: Kernel) -> None:
        kernel.ask(11, number=3)
        kernel.says(replace(PERMIT, final=False))
        await turn()

    kernel = play(scenario)
    assert [reply.verdict for _, reply in kernel.answers] == [0] and kernel.done == []


@pytest.mark.parametrize(("verdict", "word"), [(REFUSE, -errno.EBUSY), (PERMIT, 0)])
def test_a_refusal_is_a_negative_errno(verdict: Verdict, word: int) -> None:
    async def scenario(kernel: Kernel) -> None:
        kernel.says(verdict)
        kernel.ask(1)
        await turn(10)

    assert [reply.verdict for _, reply in play(scenario).answers] == [word]


@pytest.mark.parametrize(("token", "dev"), [(7, 0x800000), (0, 0)])
def test_the_kernel_learns_whether_a_changed_partition_needs_the_lease_of_its_disk(token: int, dev: int) -> None:
    async def scenario(kernel: Kernel) -> None:
        kernel.says(replace(PERMIT, token=token))
        kernel.ask(1, op=abi.Op.PARTITION, dev=0x800000)
        await turn(10)

    kernel = play(scenario)
    assert [reply.dev for _, reply in kernel.answers] == [dev]
    assert kernel.over == [], "no open file keeps the lease, so the permit has to"


def test_a_would_refuse_lets_pass() -> None:
    async def scenario(kernel: Kernel) -> None:
        kernel.says(Verdict(Effect.WOULD_REFUSE, errno.EBUSY, Source.STORE, "in use on node-2"))
        kernel.ask(1)
        await turn(10)

    assert [reply.verdict for _, reply in play(scenario).answers] == [0]


def test_a_restarted_call_joins_what_is_pending(clock: Clock) -> None:
    async def scenario(kernel: Kernel) -> None:
        kernel.ask(1, nonce=100, number=3)
        await turn()
        kernel.requests.on_interrupt(1)
        assert kernel.requests.waiting_count() == 0
        await clock.go(0.15)
        kernel.ask(2, nonce=200, number=4)  # the kernel has made a new entry, with a new number
        assert kernel.requests.waiting_count() == 1
        kernel.says(PERMIT)
        await turn()

    kernel = play(scenario)
    ((read, reply),) = kernel.answers
    assert (read, reply.nonce, reply.intent) == (2, 200, 3)  # the answer tells which request it belongs to
    assert kernel.judged == 1 and kernel.requests.counts["joined"] == 1
    assert kernel.done == [(3, PERMIT)] and not kernel.over


def test_a_restarted_call_picks_up_what_was_decided_meanwhile() -> None:
    async def scenario(kernel: Kernel) -> None:
        kernel.ask(1, number=3)
        await turn()
        kernel.requests.on_interrupt(1)
        kernel.says(REFUSE)
        await turn()
        assert not kernel.answers and not kernel.done  # nobody waits: nothing is answered, nothing recorded yet
        kernel.ask(2, number=4)
        await turn()

    kernel = play(scenario)
    assert [(read, reply.verdict) for read, reply in kernel.answers] == [(2, -errno.EBUSY)]
    assert kernel.done == [(3, REFUSE)] and kernel.judged == 1


def test_a_hundred_interrupts_are_one_request() -> None:
    async def scenario(kernel: Kernel) -> None:
        for read in range(100):
            kernel.ask(read, number=read + 1, nonce=read)
            await turn()
            kernel.requests.on_interrupt(read)
        kernel.ask(100, nonce=100)
        kernel.says(PERMIT)
        await turn()

    kernel = play(scenario)
    assert [read for read, _ in kernel.answers] == [100]
    assert kernel.judged == 1 and kernel.done == [(1, PERMIT)]


def test_a_verdict_that_waited_too_long_for_its_caller_is_reached_again(clock: Clock) -> None:
    """It is still the same request with one record, and nobody is told of the old verdict."""

    async def scenario(kernel: Kernel) -> None:
        kernel.ask(1, number=3)
        await turn()
        kernel.requests.on_interrupt(1)
        kernel.says(PERMIT)
        await turn()
        clock.ns += module.STALE_NS + 1
        kernel.verdict = asyncio.Future()
        kernel.says(REFUSE)
        kernel.ask(2, number=4)
        await turn()

    kernel = play(scenario)
    assert [(read, reply.intent, reply.verdict) for read, reply in kernel.answers] == [(2, 3, -errno.EBUSY)]
    assert kernel.done == [(3, REFUSE)] and kernel.judged == 2


def test_the_daemons_own_test_is_neither_counted_nor_recorded() -> None:
    async def scenario(kernel: Kernel) -> None:
        kernel.ask(1, fstype=FSTYPE)
        await turn()

    kernel = play(scenario)
    assert [reply.verdict for _, reply in kernel.answers] == [-ERRNO]
    assert not any(kernel.requests.counts.values()) and not kernel.done and not kernel.began_to_read


@pytest.mark.parametrize(("op", "over"), [(abi.Op.FILE_OPEN, [3]), (abi.Op.SB_MOUNT, [])])
def test_an_open_needs_no_permit_once_it_is_answered(op: abi.Op, over: list[int]) -> None:
    """Its file is counted since before it was asked for. A mount is counted later."""

    async def scenario(kernel: Kernel) -> None:
        kernel.says(PERMIT)
        kernel.ask(1, number=3, op=op)
        await turn(10)

    assert play(scenario).over == over


def test_another_call_is_another_request() -> None:
    async def scenario(kernel: Kernel) -> None:
        kernel.ask(1, number=3)
        await turn()
        kernel.requests.on_interrupt(1)
        kernel.ask(2, number=4, op=abi.Op.FILE_OPEN, dev=8 << 20)
        kernel.says(PERMIT)
        await turn()

    kernel = play(scenario)
    assert kernel.judged == 2
    assert [(read, reply.intent) for read, reply in kernel.answers] == [(2, 4)]


def test_a_caller_that_runs_on_has_given_up(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "ABANDONED_S", 0.15)

    async def scenario(kernel: Kernel) -> None:
        kernel.ask(1, number=3)
        await turn()
        kernel.requests.on_interrupt(1)
        await clock.go(0.5)
        kernel.says(PERMIT)
        await turn()

    kernel = play(scenario)
    assert kernel.over == [3] and not kernel.answers
    ((number, verdict),) = kernel.done
    assert number == 3 and (verdict.effect, verdict.source) == (Effect.REFUSE, Source.CALLER_GONE)


def test_a_stopped_caller_is_waited_for(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "ABANDONED_S", 0.1)
    monkeypatch.setattr(module, "_is_stopped", lambda _tid: True)

    async def scenario(kernel: Kernel) -> None:
        kernel.ask(1, number=3)
        await turn()
        kernel.requests.on_interrupt(1)
        await clock.go(0.4)
        assert not kernel.over
        kernel.ask(2)
        kernel.says(PERMIT)
        await turn()

    assert [read for read, _ in play(scenario).answers] == [2]


def test_a_caller_that_goes_on_has_time_to_come_back(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    """However long it was stopped: on a busy machine it may take a while from SIGCONT to the next instruction."""
    stopped = True
    monkeypatch.setattr(module, "ABANDONED_S", 0.4)
    monkeypatch.setattr(module, "_is_stopped", lambda _tid: stopped)

    async def scenario(kernel: Kernel) -> None:
        nonlocal stopped
        kernel.ask(1, number=3)
        await turn()
        kernel.requests.on_interrupt(1)
        await clock.go(0.6)
        stopped = False
        await clock.go(0.2)
        assert not kernel.over
        kernel.ask(2)
        kernel.says(PERMIT)
        await turn()

    kernel = play(scenario)
    assert [read for read, _ in kernel.answers] == [2] and len(kernel.done) == 1


def test_a_dead_caller_is_dropped(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(kernel: Kernel) -> None:
        kernel.ask(1, number=3)
        await turn()
        monkeypatch.setattr(callers, "is_alive", lambda _tid, _began: False)
        kernel.requests.on_interrupt(1)
        await clock.go(0.3)

    kernel = play(scenario)
    assert kernel.over == [3]
    assert [verdict.source for _, verdict in kernel.done] == [Source.CALLER_GONE]


@pytest.mark.parametrize("op", [abi.Op.SB_MOUNT, abi.Op.FILE_OPEN, abi.Op.FILE_IOCTL])
def test_at_the_deadline_an_unknown_device_gets_the_answer_of_a_dead_daemon(clock: Clock, op: abi.Op) -> None:
    async def scenario(kernel: Kernel) -> None:
        kernel.ask(1, op=op)
        await clock.go(0.3)

    kernel = play(scenario, deadline_s=0.1)
    assert (kernel.short, kernel.answers) == ([1], [])
    assert kernel.done == [] and kernel.requests.counts["permits"] == 0  # the kernel's event makes the record


def test_an_error_of_ours_gets_the_answer_of_a_dead_daemon() -> None:
    async def scenario(kernel: Kernel) -> None:
        kernel.verdict.set_exception(RuntimeError("a mistake"))
        kernel.ask(1)
        await turn(10)

    kernel = play(scenario)
    assert (kernel.short, kernel.answers, kernel.done) == ([1], [], [])


def test_a_caller_that_asks_without_a_request_gets_no_verdict() -> None:
    async def scenario(kernel: Kernel) -> None:
        kernel.requests.on_ask(TID, 1)
        kernel.table[TID] = abi.Ask(op=99, tid=TID)
        kernel.requests.on_ask(TID, 2)

    kernel = play(scenario)
    assert kernel.short == [1, 2] and not kernel.answers and not kernel.done


def test_an_interrupt_of_what_is_not_known_is_nothing() -> None:
    async def scenario(kernel: Kernel) -> None:
        kernel.requests.on_interrupt(9)
        await turn()

    assert not play(scenario).done


def test_the_start_time_distinguishes_a_reused_thread() -> None:
    assert callers.is_alive(TID, start_ticks(TID)) and not callers.is_alive(TID, start_ticks(TID) + 1)


@pytest.mark.parametrize(
    ("op", "change", "readings"),
    [
        (abi.Op.FILE_IOCTL, "", 1),
        (abi.Op.FILE_IOCTL, "program", 2),
        (abi.Op.FILE_IOCTL, "process", 2),
        (abi.Op.FILE_IOCTL, "time", 2),
        (abi.Op.SB_MOUNT, "", 2),
    ],
)
def test_only_the_table_loads_of_one_program_share_a_build_id(op: abi.Op, change: str, readings: int) -> None:
    async def scenario(kernel: Kernel) -> None:
        kernel.ask(1, op=op, arg=1)
        second = kernel.table[TID]
        second.arg, second.cmd, second.intent = 2, 2, 2
        second.comm[0] = change == "program"
        second.start_ns += change == "process"
        second.asked_ns += 2_000_000_000 * (change == "time")
        kernel.requests.on_ask(TID, 2)
        await asyncio.sleep(0)

    assert len(play(scenario).began_to_read) == readings
