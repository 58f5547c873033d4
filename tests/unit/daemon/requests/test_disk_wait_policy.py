# SPDX-License-Identifier: GPL-2.0-or-later
"""However often a disk that hangs is asked, it keeps one thread; and no answer is older than its question."""

from __future__ import annotations

import asyncio
import threading

import pytest
from lab_node import DISK, PART, SECOND, Node, run
from lab_waiting import HANG_S, LONG_S, in_vain

from enforcer.storage import disk_access
from enforcer.storage.disk_access import DiskAccess, DiskQuery, WaitPolicy
from tools.rig.disks import Does

PATIENCE = WaitPolicy(LONG_S)


def test_one_that_hangs_keeps_one_thread_and_the_next_answer_is_a_new_one() -> None:
    begun: list[int] = []
    answers = threading.Event()

    def question() -> int:
        begun.append(len(begun))
        answers.wait(HANG_S)
        return begun[-1]

    async def scenario() -> None:
        disks = DiskAccess()
        try:
            for _ in range(3):
                with pytest.raises(TimeoutError):
                    await in_vain(disks.ask(PATIENCE, "sda", question), lambda: begun)
            assert begun == [0]
            asyncio.get_running_loop().call_later(0.05, answers.set)
            both = await asyncio.gather(*(disks.ask(PATIENCE, "sda", question) for _ in range(2)))
            assert both == [1, 2]
        finally:
            answers.set()

    run(scenario())


def test_one_kind_of_question_does_not_wait_for_another() -> None:
    answers = threading.Event()

    async def scenario() -> None:
        disks = DiskAccess()
        hangs = asyncio.create_task(disks.ask(PATIENCE, "sda", lambda: answers.wait(HANG_S)))
        assert await disks.ask(WaitPolicy(LONG_S), "sda", lambda: "at once") == "at once"
        assert await disks.ask(PATIENCE, "sdb", lambda: "at once") == "at once"
        answers.set()
        assert await hangs

    run(scenario())


def test_quick_questions_have_one_thread_and_each_its_own_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_access, "_SLOW_S", LONG_S)
    threads: list[int] = []

    def fails() -> None:
        threads.append(threading.get_ident())
        raise FileNotFoundError

    async def scenario() -> None:
        first = DiskQuery(PATIENCE, DISK, lambda: threads.append(threading.get_ident()))
        answers = await DiskAccess().ask_batch([first, DiskQuery(PATIENCE, PART, fails), first])
        assert [type(answer) for answer in answers] == [type(None), FileNotFoundError, type(None)]
        assert len(threads) == 3 and len(set(threads)) == 1

    run(scenario())


def test_a_call_that_hangs_among_several_is_named_and_keeps_one_thread() -> None:
    """Also if they are asked again: the disks before it answer, and those after it are not waited for."""
    begun: list[str] = []
    release = threading.Event()

    def hangs() -> None:
        begun.append("hangs")
        release.wait(HANG_S)

    async def scenario() -> None:
        disks = DiskAccess()
        questions = [
            DiskQuery(PATIENCE, DISK, lambda: "before"),
            DiskQuery(PATIENCE, PART, hangs),
            DiskQuery(PATIENCE, SECOND, lambda: begun.append("after")),
        ]
        try:
            for _ in range(3):
                before, late, after = await in_vain(disks.ask_batch(questions), lambda: begun)
                assert isinstance(late, TimeoutError) and isinstance(after, TimeoutError)
                assert before == "before" or isinstance(before, TimeoutError)  # its thread is the one that hangs
            assert begun == ["hangs"]
        finally:
            release.set()

    run(scenario())


def test_what_a_question_raises_is_its_askers() -> None:
    def question() -> None:
        raise FileNotFoundError

    async def scenario() -> None:
        disks = DiskAccess()
        for _ in range(2):
            with pytest.raises(FileNotFoundError):
                await disks.ask(PATIENCE, "sda", question)

    run(scenario())


@pytest.mark.parametrize("what", [Does.CLAIM, Does.DROP])
def test_a_disk_that_hangs_keeps_its_lease_and_one_thread(node: Node, what: Does) -> None:
    async def scenario() -> None:
        await node.hold(node.there[SECOND])
        node.disks.done.clear()
        answers = node.disks.hang(what, SECOND)
        try:
            for _ in range(3):
                await in_vain(node.leases.releaser.release_unused(), lambda: node.disks.times(what, SECOND))
                assert node.store.ours()
            assert node.disks.times(what, SECOND) == 1
            answers.set()
            await node.leases.releaser.release_unused()
            assert node.store.ours() == {}
        finally:
            answers.set()

    run(scenario())


def test_a_disk_that_hangs_is_denied_and_keeps_one_thread(node: Node) -> None:
    async def scenario() -> None:
        answers = node.disks.hang(Does.DROP, SECOND)
        try:
            for intent in range(1, 4):
                asked = node.refused(node.there[SECOND], intent)
                assert "did not answer" in (await in_vain(asked, lambda: node.dropped)).reason
            assert node.disks.times(Does.DROP, SECOND) == 1
        finally:
            answers.set()

    run(scenario())
