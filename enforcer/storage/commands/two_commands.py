# SPDX-License-Identifier: GPL-2.0-or-later
"""Sends two independent commands to a disk in parallel, so a slow disk costs the time of one."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TypeVar

_A = TypeVar("_A")
_B = TypeVar("_B")


def run_both(first: Callable[[], _A], second: Callable[[], _B]) -> tuple[_A, _B]:
    """Run both, and return both answers. Not for an event loop.

    The first one's error is raised before the second one's.

    It always waits for both, so the disk may be closed then, and a dead disk keeps one more thread at most.
    """
    answers: list[_B] = []
    errors: list[BaseException] = []

    def work() -> None:
        try:
            answers.append(second())
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=work, name="command", daemon=True)
    thread.start()
    try:
        own = first()
    finally:
        thread.join()
    if errors:
        raise errors.pop()
    return own, answers[0]
