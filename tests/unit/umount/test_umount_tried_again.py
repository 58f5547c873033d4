# SPDX-License-Identifier: GPL-2.0-or-later
"""A plain umount is tried again while the stop for the first one goes on."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

from enforcer.daemon.prepare.before_umount import UmountClearer
from enforcer.util.clock import boot_ns


def test_no_second_plan_starts_before_the_first_is_undone() -> None:
    async def play() -> None:
        ended, said = asyncio.Event(), asyncio.StreamReader()
        talk = AsyncMock(return_value=Mock(stdout=said, stdin=Mock(drain=AsyncMock()), wait=ended.wait))
        clearing = UmountClearer(Mock(), Mock(), Mock(start_interactive=talk), lambda *_: None)

        async def umount(within_s: int) -> str:
            request = Mock(deadline_ns=boot_ns() + within_s * 10**9, entry=Mock(tid=0))
            return await clearing._stop_users(request, Mock(id=-1), Mock())

        assert "in time" in await umount(0)
        assert "earlier umount" in await umount(0) and talk.call_count == 1
        ended.set()
        said.feed_data(b'{"in_the_way": [], "why": "", "left": []}\n')
        assert await umount(60) == "" and talk.call_count == 2

    asyncio.run(play())
