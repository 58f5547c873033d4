# SPDX-License-Identifier: GPL-2.0-or-later
"""On a node with very many open files, every look at all processes takes longer than anybody waits for it."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest
from lab_node import PART, SECOND, B, Node, run
from lab_reconciling import Round
from lab_waiting import HANG_S, in_vain, until

from enforcer.model.disks.resource import DevNum
from enforcer.storage.usage.scan import Usage

MOUNTED = Usage(mounted_at=["/srv"])


class SlowLooks:
    """A look begins when it is asked for, and ends when the test says so."""

    def __init__(self, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
        self.node, self.begun, self.over = node, 0, threading.Event()
        monkeypatch.setattr(node.disks, "scan_uses", self.uses)

    def uses(self) -> dict[DevNum, Usage]:
        found = self.node.found()
        self.begun += 1
        self.over.wait(HANG_S)
        return found


@pytest.fixture
def turn(node: Node, tmp_path: Path) -> Round:
    turn = Round(node, tmp_path / "seen.json")
    turn.start()
    return turn


@pytest.fixture
def looks(node: Node, monkeypatch: pytest.MonkeyPatch) -> SlowLooks:
    return SlowLooks(node, monkeypatch)


async def slow_look(turn: Round, looks: SlowLooks) -> None:
    """One look that is only waited for in vain, and its end."""
    before = looks.begun
    looks.over.clear()
    await in_vain(turn.uncounted.scan(), lambda: looks.begun > before)
    look = turn.uncounted._scan_task
    assert look is not None
    looks.over.set()
    await until(look.done)


def test_leases_are_released_once_one_scan_has_ended(turn: Round, looks: SlowLooks) -> None:
    async def scenario() -> None:
        turn.node.openers[PART] = 1
        turn.start()
        assert turn.node.devices.uses.has_uncounted_use([PART]), "nobody knows yet"
        await slow_look(turn, looks)
        await turn.uncounted.scan()
        turn.uncounted.request_scan()
        await slow_look(turn, looks)
        assert not turn.node.devices.uses.has_uncounted_use([PART]), "what has begun since is counted"
        await turn.uncounted.scan()

    run(scenario())


def test_they_come_to_an_end(turn: Round, looks: SlowLooks) -> None:
    async def scenario() -> None:
        turn.node.used[SECOND] = MOUNTED
        turn.start()
        await slow_look(turn, looks)
        await turn.uncounted.scan()
        assert not turn.uncounted.needs_scan and turn.node.devices.uses.has_uncounted_use([SECOND])
        await turn.go()
        assert set(turn.node.store.ours()) == {B}

    run(scenario())


def test_a_mount_of_a_disk_that_went_during_a_scan_is_no_use_of_the_next_disk_with_its_number(
    turn: Round, looks: SlowLooks
) -> None:
    async def scenario() -> None:
        node, device = turn.node, turn.node.devices.known[SECOND].device
        node.used[SECOND] = MOUNTED
        turn.start()
        await slow_look(turn, looks)
        del node.used[SECOND]
        node.devices.classifier.forget(SECOND)
        while turn.uncounted.needs_scan:
            await turn.uncounted.scan()

        node.add(device)

        assert not node.devices.uses.has_uncounted_use([SECOND])

    run(scenario())
