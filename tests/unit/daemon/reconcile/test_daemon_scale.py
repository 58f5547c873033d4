# SPDX-License-Identifier: GPL-2.0-or-later
"""With ten times the LUNs the daemon does ten times the work, in steps that are no longer.

What is counted are calls of functions: they are the same on a slow machine.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections import Counter
from pathlib import Path
from types import FrameType

import pytest

from enforcer.daemon.reconcile import reconcile
from tools.scaling import daemon
from tools.scaling.daemon import Phase, Watch, measured

pytestmark = pytest.mark.thorough

FEW, MANY = 20, 200
MOST = 25  # times as much work: growth with the square would be 100, and a busy machine has more of the daemon's rounds
ROUND_S = 1.0  # between rounds of the reconciler


def counted(luns: int, where: Path) -> list[Phase]:
    calls = Counter[int]()  # by thread

    def count(_frame: FrameType, event: str, _argument: object) -> None:
        if event == "call":
            calls[threading.get_ident()] += 1

    async def scenario() -> list[Phase]:
        me = threading.get_ident()
        return await measured(luns, where, Watch(lambda: sum(calls.copy().values()), lambda: calls[me]), 1.2 * ROUND_S)

    threading.setprofile(count)
    sys.setprofile(count)
    try:
        return asyncio.run(scenario())
    finally:
        sys.setprofile(None)
        threading.setprofile(None)


@pytest.fixture(scope="module")
def phases(tmp_path_factory: pytest.TempPathFactory) -> list[tuple[Phase, Phase]]:
    """Each phase with few LUNs and with many."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(reconcile, "EVERY_S", ROUND_S)
        patch.setattr(daemon, "ROUNDS_S", 2.1 * ROUND_S)
        few, many = (counted(luns, tmp_path_factory.mktemp("scale")) for luns in (FEW, MANY))
    return list(zip(few, many, strict=True))


def test_the_work_grows_no_faster_than_the_luns(phases: list[tuple[Phase, Phase]]) -> None:
    growth = {few.what: many.cpu_s / few.cpu_s for few, many in phases}
    assert all(factor <= MOST for factor in growth.values()), growth


def test_no_step_of_the_loop_grows_with_the_luns(phases: list[tuple[Phase, Phase]]) -> None:
    """Whoever waits at the gate waits for one step at most."""
    steps = {few.what: (few.step_s, many.step_s) for few, many in phases}
    assert all(many < 20_000 for _, many in steps.values()), steps
