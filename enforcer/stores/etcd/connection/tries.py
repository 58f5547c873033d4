# SPDX-License-Identifier: GPL-2.0-or-later
"""The tries of one call, hedged: a late try goes on beside the next, as its member may only be slow.

``PER_TRY_S`` in ``client.py`` says when a try is late.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, Generic, TypeVar

from enforcer.stores.http.http1 import Endpoint

T = TypeVar("T")


class HedgedTries(Generic[T]):
    """Keeps the oldest unanswered try at each member. The first answer wins."""

    def __init__(self, refusal: type[Exception]) -> None:
        """Start without tries.

        ``refusal``: the error that is an answer too. It is raised however late it comes.
        """
        self._refusal = refusal
        self._late: dict[Endpoint, asyncio.Task[T]] = {}

    def close(self) -> None:
        """Cancel all tries."""
        _cancel(self._late.values())
        self._late.clear()

    async def start_next(
        self, member: Endpoint, ask: Coroutine[Any, Any, T], within_s: float
    ) -> tuple[Endpoint, T] | None:
        """Start a try, and return the first answer of any try with its member.

        None after ``within_s`` seconds.

        Raises the error of the new try.
        """
        new = asyncio.create_task(ask)
        end = asyncio.get_running_loop().time() + within_s
        try:
            while (left_s := end - asyncio.get_running_loop().time()) > 0:
                await asyncio.wait({new, *self._late.values()}, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
                if answer := self._take_answer():
                    return answer
                if new.done():
                    return member, new.result()
            self._late.setdefault(member, new)
            return None
        finally:
            if self._late.get(member) is not new:
                _cancel([new])

    async def wait_for_late(
        self, watch: Callable[[Endpoint], Awaitable[None]], within_s: float
    ) -> tuple[Endpoint, T] | None:
        """Keep waiting for the late tries.

        ``watch(member)`` returns when that member is not worth waiting for.
        """
        watches = {member: asyncio.ensure_future(watch(member)) for member in self._late}
        end = asyncio.get_running_loop().time() + within_s
        try:
            while not (answer := self._take_answer()):
                working = [member for member in self._late if not watches[member].done()]
                left_s = end - asyncio.get_running_loop().time()
                if not working or left_s <= 0:
                    break
                waited: set[asyncio.Future[Any]] = {each[m] for m in working for each in (watches, self._late)}
                await asyncio.wait(waited, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
            return answer
        finally:
            _cancel(watches.values())

    def _take_answer(self) -> tuple[Endpoint, T] | None:
        """Collect the late tries that have ended, and return the first answer.

        A failed try is ignored, unless it was refused.
        """
        for member, task in list(self._late.items()):
            if task.done():
                del self._late[member]
                if task.exception() is None or isinstance(task.exception(), self._refusal):
                    return member, task.result()
        return None


def _cancel(tasks: Iterable[asyncio.Future[Any]]) -> None:
    for task in tasks:
        if not task.cancel() and not task.cancelled():
            task.exception()  # or asyncio logs that nobody has retrieved it
