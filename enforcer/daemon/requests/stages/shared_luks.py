# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that lets several nodes unlock one LUKS disk, for a cluster filesystem on it.

Nothing shows what a locked disk holds, and all nodes unlock it before the first mounts. So on a node that runs DLM, the
mapping is a carrier: it writes nothing by itself, and each use of it is judged by its own number.

Before the table, cryptsetup opens the disk exclusively, to see whether it is free and writable, and closes it again
(device_info in lib/utils_device.c). It writes a header through another open, which needs the exclusive lease. Only
luksFormat and reencrypt write with the same flags (src/utils_blockdev.c and src/utils_reencrypt_luks1.c).
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

from enforcer.cluster.view import StorageTool
from enforcer.daemon.devices.guard.passive_maps import PassiveMaps
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.daemon.requests.stages.agreement_stage import POLL_S, last_try_ns
from enforcer.daemon.requests.stages.manager_stage import ManagerStage
from enforcer.daemon.requests.storage_tools import tool_of
from enforcer.kernel.abi import AskFlag, Op
from enforcer.model.intent import Source, Verdict
from enforcer.storage.guests import qemu
from enforcer.util.clock import boot_ns

_UNLOCKS = frozenset({"open", "luksOpen", "attach", "resize", "refresh"})
_FORMATS = frozenset({"luksFormat", "reencrypt"})


class SharedLuksStage:
    """Lets a shared LUKS disk be unlocked. All else goes on to the exclusive lease."""

    def __init__(self, maps: PassiveMaps, manager: ManagerStage) -> None:
        self._maps = maps
        self._manager = manager

    async def judge(self, request: Request) -> Verdict | None:
        """Permit cryptsetup's probe and its table without a lease."""
        entry, found = request.entry, request.resolved
        if found.device is None or found.others:
            return GO_ON
        if entry.op is Op.FILE_OPEN and AskFlag.EXCLUSIVE in entry.flags:
            return await self._permit_probe(request)
        if found.named_table is None or not self._maps.would_be_shared_luks(found.named_table, found.device):
            return GO_ON
        while objection := await self._manager.ask(request):
            if not objection.min_wait_s or request.decision.never_waits or boot_ns() >= last_try_ns(request):
                return objection.verdict
            await asyncio.sleep(POLL_S)
        return replace(request.permit(Source.POLICY, "the mapping needs no lease until it is used"), carrier=True)

    async def _permit_probe(self, request: Request) -> Verdict | None:
        if tool_of(request) is not StorageTool.CRYPTSETUP or not self._maps.can_share_luks():
            return GO_ON
        argv = await asyncio.to_thread(qemu.command_line, request.entry.tgid)
        if _UNLOCKS.isdisjoint(argv) or not _FORMATS.isdisjoint(argv):
            return GO_ON
        probe = request.permit(Source.POLICY, "cryptsetup only asks whether this node uses the disk")
        return replace(probe, commands_only=True, final=False)
