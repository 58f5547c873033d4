# SPDX-License-Identifier: GPL-2.0-or-later
"""systemd's watchdog is fed for a loop that is slow, for a while, and not for one that is stuck."""

from __future__ import annotations

import asyncio
import threading
import time
from types import SimpleNamespace

import pytest
from lab_waiting import LONG_S

from enforcer.daemon import signals

LIMIT_S = 30


class Clock:
    """Each sleep of the feeding thread takes no time, once the loop stands still."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.stalled = threading.Event()
        self.over = threading.Event()

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.stalled.wait()
        self.now_s += seconds
        if self.now_s > 4 * LIMIT_S:
            self.over.set()
        time.sleep(0.01)


@pytest.mark.parametrize("computes", [True, False])
def test_only_a_slow_loop_gets_a_second_limit(computes: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock()
    meals_s = list[float]()
    monkeypatch.setenv("NOTIFY_SOCKET", "")
    monkeypatch.setattr(signals, "time", clock)
    # The real one compares counters that grow in real time, of which this clock lets almost none pass.
    monkeypatch.setattr(signals, "ActivityMonitor", lambda _pid: SimpleNamespace(has_progressed=lambda: computes))
    monkeypatch.setattr(signals, "notify", lambda _state: meals_s.append(clock.now_s))

    async def stall() -> list[float]:
        signals.feed_watchdog(LIMIT_S)
        clock.stalled.set()
        assert clock.over.wait(LONG_S)
        return list(meals_s)  # once the loop runs again, it feeds by itself

    last_s = asyncio.run(stall())[-1]
    assert last_s == (LIMIT_S if computes else 0)
