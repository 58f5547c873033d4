# SPDX-License-Identifier: GPL-2.0-or-later
"""Publish this node's disks in use through Pacemaker, because no other node reads sqlite.

It runs beside the rounds and the verdicts, and delays neither. A value that outlived its use would refuse a move. So
the end of a use is published at once, and the value is withdrawn when the daemon ends in any way.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Awaitable, Callable

from enforcer.cluster.pacemaker.node_uses import WITHDRAW, NodeAttribute, encode
from enforcer.kernel.abi import EventKind
from enforcer.kernel.events import KernelEvent
from enforcer.linux.processes import run_async
from enforcer.model.deadlines import ROUND_S
from enforcer.model.disks.disk_facts import UnleasedUse

log = logging.getLogger(__name__)
CHECK_S = 10.0  # a lost value is restored after this time
_ANSWER_S = 10.0
_PAUSE_S = 0.1  # between scans, because a program may close its disk all the time
_WITHDRAW_S = 2.0
_ENDS = (EventKind.USE_END, EventKind.SB_GONE, EventKind.UMOUNT)


class AttributeUses:
    """Publishes the uses in a node attribute.

    ``scan(same_round)`` returns the current uses. All methods run on the daemon's loop.
    """

    def __init__(self, scan: Callable[[bool], Awaitable[frozenset[UnleasedUse]]], attribute: NodeAttribute) -> None:
        self._scan, self._attribute = scan, attribute
        self._tag = secrets.token_hex(4)
        self._sent = ""
        self._check_s = 0.0  # clock of the loop
        self._has_data = False
        self._ended = asyncio.Event()
        self._withdrawer: Process | None = None

    def on_kernel_event(self, event: KernelEvent) -> None:
        if self._has_data and event.kind in _ENDS:
            self._ended.set()

    async def run(self) -> None:
        """Publish the uses in each round, and at once when one ends."""
        clock = asyncio.get_running_loop().time
        round_s = clock()
        while True:
            same_round = clock() < round_s
            round_s = round_s if same_round else clock() + ROUND_S
            self._ended.clear()
            try:
                await self._publish(await self._scan(same_round))
            except Exception:
                log.exception("cannot publish the disks in use; retrying")
            await asyncio.sleep(_PAUSE_S)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(round_s):
                    await self._ended.wait()

    async def _publish(self, uses: frozenset[UnleasedUse]) -> None:
        clock = asyncio.get_running_loop().time
        value = encode(self._tag, {use.resource for use in uses})
        self._has_data = not all(use.system for use in uses)
        if value != self._sent:
            await self._send(value)
            self._check_s = clock() + ROUND_S  # the update may have been lost
        elif clock() >= self._check_s:
            if value not in (await self._attribute.values(_ANSWER_S)).values():
                await self._send(value)
            self._check_s = clock() + CHECK_S

    async def _send(self, value: str) -> None:
        if self._withdrawer is None or self._withdrawer.returncode is not None:
            script = f"trap '' INT TERM HUP; read _; {WITHDRAW}"  # its input ends with the daemon, even a killed one
            options = {"stdin": PIPE, "stdout": DEVNULL, "stderr": DEVNULL, "cwd": "/", "env": self._attribute.env}
            self._withdrawer = await run_async.start("/bin/sh", "-c", script, own_session=True, **options)
        self._sent = value
        await self._attribute.update(value, _ANSWER_S)

    async def withdraw(self) -> None:
        """Withdraw the published value. Call it when :meth:`run` has ended."""
        if self._withdrawer is not None and self._withdrawer.stdin is not None:
            self._withdrawer.stdin.close()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_WITHDRAW_S):
                    await self._withdrawer.wait()
