# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that keeps new uses from an outdated stack. No command that stops a stack makes such a request."""

from __future__ import annotations

from enforcer.daemon.checks.outdated_watch import OutdatedWatch
from enforcer.daemon.devices.guard.guard_table import GuardTable
from enforcer.daemon.devices.outdated_stacks import REMEDY, OutdatedLayer, OutdatedStacks
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.kernel.abi import AskFlag, Op
from enforcer.model.intent import Source, Verdict
from enforcer.storage.usage.running_stacks import RunningStackKind


async def refuse_outdated(watch: OutdatedWatch, table: GuardTable, request: Request) -> Verdict | None:
    """Refuse a request that touches an outdated stack.

    A multipath map still gets its paths, or an umount above it could wait for ever.
    """
    device = request.resolved.device
    stacks = watch.forget_stopped()
    if not stacks or device is None or request.resolved.no_use or (layer := _affected_layer(stacks, request)) is None:
        return GO_ON
    return request.refuse(Source.STORE, layer.refusal_reason(table.double_use_reason(device)), REMEDY)


def _affected_layer(stacks: OutdatedStacks, request: Request) -> OutdatedLayer | None:
    """Find a layer that the request would use, give a member or a table, or change through its volume group."""
    found, entry = request.resolved, request.entry
    for layer in filter(None, map(stacks.layer_under, filter(None, (found.device, *found.others)))):
        return layer
    pools = {str(pool.resource) for pool in request.pools}
    reloaded = found.named_table.dev if found.named_table else None
    for layer in stacks:
        if layer.running.pool in pools or (
            layer.running.kind is RunningStackKind.MAP and reloaded in layer.running.devices
        ):
            return layer
    writes = entry.op is Op.FILE_OPEN and AskFlag.READ_ONLY not in entry.flags
    return stacks.lvm_layer_on(entry.dev) if writes and entry.dev is not None else None
