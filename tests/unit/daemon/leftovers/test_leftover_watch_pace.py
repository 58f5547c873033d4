# SPDX-License-Identifier: GPL-2.0-or-later
"""How often the watch over leftovers asks Pacemaker after an umount that has not ended the use."""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

from enforcer.cluster.pacemaker.leftovers import ManagedFilesystems, ResourceStatus
from enforcer.daemon.leftovers import watch
from enforcer.kernel.abi import EventKind
from enforcer.model.deadlines import ROUND_S
from enforcer.model.disks.resource import DevNum

DEV = DevNum.parse("8:0")


@pytest.mark.parametrize(
    ("standings", "is_mounted", "is_leaving", "pause_s"),
    [
        ([ResourceStatus.LEFT_ALONE], True, False, ROUND_S),
        ([ResourceStatus.LEFT_ALONE], False, False, 1.0),
        ([ResourceStatus.LEFT_ALONE], True, True, 0.1),
        ([ResourceStatus.LEFT_ALONE, ResourceStatus.STOPPED], True, False, 1.0),  # a bind mount has outlived the stop
    ],
)
def test_it_slows_down_only_while_the_resource_is_left_alone_and_mounted(
    monkeypatch, standings, is_mounted, is_leaving, pause_s
):
    pauses = []

    async def look():
        return ManagedFilesystems({DEV: (standings[len(pauses)], "fs")}, "ha1", (), is_leaving)

    async def unmounted():
        return set() if is_mounted else {DEV}

    def next_tick(every_s):
        pauses.append(every_s)
        if len(pauses) == len(standings):
            raise asyncio.CancelledError
        return 0.0

    async def story():
        around = SimpleNamespace(read=look, unmounted=unmounted, controller_runs=lambda: True)
        known = SimpleNamespace(
            guarding=SimpleNamespace(guarded=True, audit=False), device=SimpleNamespace(resources=())
        )
        watching = watch.LeftoverWatch(
            around, SimpleNamespace(known={DEV: known}), SimpleNamespace(is_used=lambda _: True), print
        )
        watching.on_kernel_event(SimpleNamespace(kind=EventKind.UMOUNT, dev=DEV))
        loop = asyncio.get_running_loop()
        monkeypatch.setattr(loop, "time", lambda now=loop.time: now() + 2 * ROUND_S)
        with contextlib.suppress(asyncio.CancelledError):
            await watching.run()

    monkeypatch.setattr(watch, "next_tick", next_tick)
    asyncio.run(story())
    assert pauses[-1] == pause_s
