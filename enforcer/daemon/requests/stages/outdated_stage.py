# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that keeps new uses from an outdated stack. No command that stops a stack makes such a request."""

from __future__ import annotations

from enforcer.daemon.checks.outdated_stacks import OutdatedWatch
from enforcer.daemon.devices.guard.guard_table import GuardTable
from enforcer.daemon.devices.outdated_stacks import REMEDY, Outdated, OutdatedStacks
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.kernel.abi import AskFlag, Op
from enforcer.model.intent import Source, Verdict
from enforcer.storage.usage.running_stacks import Kind


async def refuse_outdated(watch: OutdatedWatch, table: GuardTable, request: Request) -> Verdict | None:
    """A multipath map still gets its paths, or an umount above it could wait for ever."""
    device = request.found.device
    stacks = watch.review()
    if not stacks or device is None or request.found.no_use or (layer := _touched(stacks, request)) is None:
        return GO_ON
    return request.refuse(Source.STORE, layer.reason(table.double(device)), REMEDY)


def _touched(stacks: OutdatedStacks, request: Request) -> Outdated | None:
    """Find a layer that the request would use, give a member or a table, or change through its volume group."""
    found, entry = request.found, request.entry
    for layer in filter(None, map(stacks.under, filter(None, (found.device, *found.others)))):
        return layer
    pools = {str(pool.resource) for pool in request.pools}
    reloaded = found.named.dev if found.named else None
    for layer in stacks:
        if layer.running.pool in pools or (layer.running.kind is Kind.MAP and reloaded in layer.running.devices):
            return layer
    writes = entry.op is Op.FILE_OPEN and AskFlag.READ_ONLY not in entry.flags
    return stacks.in_group_on(entry.dev) if writes and entry.dev is not None else None
