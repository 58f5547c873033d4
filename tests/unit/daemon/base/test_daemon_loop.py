# SPDX-License-Identifier: GPL-2.0-or-later
"""The daemon's loop hands work to threads. A thread that hangs holds up neither other work nor the end."""

from __future__ import annotations

import asyncio
import contextvars
import threading
import weakref
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

import pytest
from lab_waiting import HANG_S, in_vain, until, wait_for

from enforcer.daemon.base.loop import DaemonLoop

T = TypeVar("T")


def run(scenario: Callable[[], Awaitable[T]]) -> T:
    """Nothing may go wrong in a callback of the loop."""
    troubles = list[object]()
    with asyncio.Runner(loop_factory=DaemonLoop) as runner:
        runner.get_loop().set_exception_handler(lambda _loop, trouble: troubles.append(trouble))
        outcome = runner.run(scenario())
    assert troubles == []
    return outcome


def hand_over(work: Callable[[], T]) -> asyncio.Future[T]:
    return asyncio.get_running_loop().run_in_executor(None, work)


class Hang:
    """Work that ends only when ``over`` is set."""

    def __init__(self) -> None:
        self.over, self.threads = threading.Event(), list[threading.Thread]()

    def __call__(self) -> str:
        self.threads.append(threading.current_thread())
        self.over.wait(HANG_S)
        return "late"


@pytest.fixture
def hang() -> Iterator[Hang]:
    yield (hang := Hang())
    hang.over.set()


def test_each_caller_gets_the_result_of_its_own_work() -> None:
    async def scenario() -> list[int]:
        return await asyncio.gather(*(asyncio.to_thread(pow, number, 2) for number in range(50)))

    assert run(scenario) == [number**2 for number in range(50)]


def test_sequential_work_takes_one_thread_which_ends_with_the_loop() -> None:
    async def scenario() -> set[threading.Thread]:
        return {await hand_over(threading.current_thread) for _ in range(20)}

    (thread,) = run(scenario)
    assert thread is not threading.current_thread()
    wait_for(lambda: not thread.is_alive())


def test_work_sees_the_context_of_its_caller() -> None:
    who = contextvars.ContextVar[str]("who")

    async def scenario() -> str:
        who.set("caller")
        return await asyncio.to_thread(who.get)

    assert run(scenario) == "caller"


@pytest.mark.parametrize("error", [OSError("no disk"), TimeoutError(), SystemExit(3)], ids=repr)
def test_the_caller_gets_what_its_work_raises_and_the_thread_works_on(error: BaseException) -> None:
    def fail() -> None:
        raise error

    async def scenario() -> None:
        thread = await hand_over(threading.current_thread)
        with pytest.raises(type(error)) as raised:
            await hand_over(fail)
        assert raised.value is error
        assert await hand_over(threading.current_thread) is thread

    run(scenario)


def test_work_that_is_cancelled_before_it_starts_is_not_done(monkeypatch: pytest.MonkeyPatch) -> None:
    held, done = list[threading.Thread](), list[str]()

    async def scenario() -> None:
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", lambda thread: held.append(thread))
            hand_over(lambda: done.append("cancelled")).cancel()
        held[0].start()
        await hand_over(lambda: done.append("wanted"))

    run(scenario)
    wait_for(lambda: not held[0].is_alive())
    assert done == ["wanted"]


@pytest.mark.parametrize("fails", [False, True])
def test_the_outcome_of_work_that_is_cancelled_meanwhile_is_dropped(hang: Hang, fails: bool) -> None:
    async def scenario() -> None:
        answer = hand_over(lambda: hang() and 1 / (not fails))
        await until(lambda: hang.threads)
        answer.cancel()
        assert await hand_over(threading.current_thread) not in hang.threads
        hang.over.set()

    run(scenario)


def test_threads_that_hang_hold_up_no_other_work(hang: Hang) -> None:
    async def scenario() -> None:
        hanging = [hand_over(hang) for _ in range(40)]  # more than asyncio's own pool has
        assert await hand_over(lambda: "soon") == "soon"
        assert not any(each.done() for each in hanging)
        hang.over.set()
        assert set(await asyncio.gather(*hanging)) == {"late"}

    run(scenario)


def test_the_end_waits_for_work_that_is_only_slow(hang: Hang) -> None:
    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        slow, end = hand_over(hang), asyncio.ensure_future(loop.shutdown_default_executor())
        await asyncio.sleep(0)
        assert not end.done()
        hang.over.set()
        await end
        assert await slow == "late"

    run(scenario)


@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_thread_that_hangs_does_not_hold_up_the_end_and_may_come_back_after_it(hang: Hang) -> None:
    async def scenario() -> None:
        hand_over(hang)
        await in_vain(asyncio.get_running_loop().shutdown_default_executor(), lambda: hang.threads)

    loop = DaemonLoop()
    loop.run_until_complete(scenario())
    loop.close()
    (thread,) = hang.threads
    assert thread.is_alive() and thread.daemon, "so the process does not wait for it either"
    hang.over.set()
    wait_for(lambda: not thread.is_alive())


def test_an_idle_thread_keeps_no_result() -> None:
    async def scenario() -> None:
        result = weakref.ref(await hand_over(Hang))
        await until(lambda: result() is None)

    run(scenario)


def test_work_for_an_executor_of_its_own_goes_there() -> None:
    async def scenario() -> threading.Thread:
        with ThreadPoolExecutor(1, "store") as own:
            return await asyncio.get_running_loop().run_in_executor(own, threading.current_thread)

    assert run(scenario).name.startswith("store")
