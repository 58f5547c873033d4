# SPDX-License-Identifier: GPL-2.0-or-later
"""Reports a filesystem that is in use on two nodes, and blocks new uses on both while that lasts.

It happens to filesystems that were mounted without a request: enforcerd was off, the gate was out of force, or the rule
came later. A use that has begun cannot be refused any more. So the node that lacks the lease publishes the conflict on
the board (``conflict_board.py``), from which the others learn what no lease shows. The holder reports it as well, and
all nodes refuse new uses. That includes the holder, because what it would mount may be destroyed already.

It also happens if both nodes of a hand-over write. Both have a lease then, so the publishing node is among the holders.

The board has one record for each name. A record of another boot under this name may be that of a second machine. It
counts like any other node's, and this node writes nothing while it exists.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

from enforcer.daemon.devices.guard.lease_entries import LeaseEntries
from enforcer.daemon.devices.peers.stack_names import StackNames, disk_of, group_by_stack
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.lease import Denied, Holder, LeaseStatus
from enforcer.stores.conflict_board import ConflictBoard, DoubleUse, HasConflicts
from enforcer.stores.interface import StoreReader

log = logging.getLogger(__name__)
MAX_WARNINGS = 20


class _ConflictReport(NamedTuple):
    message: str
    facts: Mapping[str, object]  # of its notes in the audit log


class ConflictTracker:
    """Tracks the resources that are known to be in use on two nodes.

    All methods run on the daemon's loop.
    """

    def __init__(
        self,
        board: ConflictBoard,
        devices: LeaseEntries,
        me: Holder,
        notice: Callable[[str, str, Mapping[str, object]], None],
        *,
        in_handovers: Callable[[], Mapping[ResourceId, DoubleUse]],
    ) -> None:
        """``in_handovers()`` returns the hand-overs in which this node has found that both nodes write.

        ``notice(kind, sentence, facts)`` writes to the audit log.
        """
        self._board, self._devices, self._me = board, devices, me
        self._notice = notice
        self.warnings: list[str] = []  # for status: the newest of what was shouted and is not over
        self._mine: dict[ResourceId, DoubleUse] = {}
        self._previous: dict[ResourceId, DoubleUse] = {}
        self._found_on: dict[ResourceId, DevNum] = {}  # the devices of both
        self._reported: dict[tuple[str, str, ResourceId], _ConflictReport] = {}  # what was shouted, and is not over
        self._unleased: dict[str, bool] = {}  # the warnings of unleased uses, and whether this round found each again
        self.without_lease: dict[str, str] = {}  # the same warnings -> their devices
        self._objections: dict[DevNum, str] = {}  # those of them that a lease does not end
        self.known: tuple[DoubleUse, ...] = ()
        self._in_handovers = in_handovers
        self._names = StackNames({})

    def record_conflict(self, device: Device, denied: Denied) -> None:
        """Record that this round has found a local use of a resource that other nodes hold.

        If only the sectors are the same, it is published under the name of the other node's lease, because that node
        knows no other.
        """
        description = self._names.describe_use(device)
        theirs = (held.lease.resource for held in denied.blocking)
        for resource in (*device.resources, *(r for r in theirs if not any(map(r.overlaps, device.resources)))):
            holders = tuple(
                dict.fromkeys(b.lease.holder.node for b in denied.blocking if b.lease.resource.overlaps(resource))
            )
            if holders:
                self._mine[resource] = DoubleUse(self._me.node, self._me.boot_id, resource, description, holders)
                self._found_on[resource] = device.dev

    def start_round(self, names: StackNames | None = None) -> None:
        """Start a round. A conflict that is not found again has ended."""
        self._names = names or StackNames({})
        self._previous, self._mine = self._mine, {}
        self._found_on = {resource: self._found_on[resource] for resource in self._previous}
        self._unleased = dict.fromkeys(self._unleased, False)

    def record_unleased_use(self, device: Device, denied: Denied) -> None:
        """Record a local use without a lease, whose holder is unknown.

        A conflict that was known before goes on.
        """
        for resource, use in self._previous.items():
            if resource in device.resources or self._found_on[resource] == device.dev:
                self._mine[resource] = use
        message = f"{self._names.describe_use(device)} here, and {denied.reason}"
        if message not in self._unleased:
            log.critical("IN USE WITHOUT A LEASE: %s", message)
            self._warn(message, {})
        self._unleased[message] = True
        self.without_lease[message] = device.name
        if denied.status is LeaseStatus.ELSEWHERE:
            self._objections[device.dev] = message

    def record_leased_use(self, dev: DevNum) -> None:
        """Record a use that has its lease in this round.

        A warning about the cluster manager's objection stays.
        """
        if message := self._objections.get(dev):
            self._unleased[message] = True

    async def finish_round(self, held: Collection[ResourceId], snapshot: StoreReader | None = None) -> None:
        """Publish this round's conflicts, read those of other nodes, report them, and block new uses.

        ``held``: the resources that this node holds. ``snapshot``: the round's read of the store; if it lacks the
        board, the board is read. Raises StoreUnavailable.
        """
        found = {**self._in_handovers(), **self._mine}
        mine = tuple(found[resource] for resource in sorted(found))
        # nothing new from now on, even if the store is silent
        self._block_new_uses((*mine, *(use for use in self.known if not self._is_mine(use))))
        published = (
            snapshot.posted_conflicts() if isinstance(snapshot, HasConflicts) else await self._board.read_conflicts()
        )
        record = tuple(sorted((u for u in published if u.node == self._me.node), key=lambda u: u.resource))
        if record != mine and all(map(self._is_mine, record)):
            await self._board.publish_conflicts(mine)
        self._block_new_uses((*mine, *(use for use in published if not self._is_mine(use))))
        for stack in group_by_stack(mine):
            use = stack[0]
            self._report(
                stack, _describe_handover_conflict(use) or f"{use.says} here, and leased to {' and '.join(use.holders)}"
            )
        theirs = (use for use in self.known if not self._is_mine(use))
        for stack in group_by_stack(use for use in theirs if any(use.resource.overlaps(own) for own in held)):
            use = stack[0]
            without = f"{use.says} {self._describe_location(use)}, which has no lease of it, and leased here"
            self._report(stack, _describe_handover_conflict(use) or without)
        self._report_ended()

    def reported(self) -> list[tuple[ResourceId, str]]:
        """List the conflicts that concern this node, each with its warning."""
        return [(resource, report.message) for (_, _, resource), report in self._reported.items()]

    def _is_mine(self, use: DoubleUse) -> bool:
        return (use.node, use.boot_id) == (self._me.node, self._me.boot_id)

    def _describe_location(self, use: DoubleUse) -> str:
        if use.node != self._me.node:
            return f"on {use.node}"
        return "here" if self._is_mine(use) else f"on another {use.node} (boot id {use.boot_id})"

    def _block_new_uses(self, known: tuple[DoubleUse, ...]) -> None:
        self.known = known
        self._devices.set_double_uses({use.resource: self._describe(use) for use in known})

    def _describe(self, use: DoubleUse) -> str:
        without = f"{use.says} {self._describe_location(use)} without a lease, which {' and '.join(use.holders)} has"
        return f"in use on two nodes: {_describe_handover_conflict(use) or without}"

    def _report(self, stack: Sequence[DoubleUse], detail: str) -> None:
        """Report a stack once, under its first resource."""
        use, *others = stack
        for other in others:  # the stack has grown
            part = self._reported.pop((other.node, other.boot_id, other.resource), None)
            if part and part.message in self.warnings:
                self.warnings.remove(part.message)
        message = f"IN USE ON TWO NODES: {disk_of(use)}: {detail}"
        more = {"resources": [str(each.resource) for each in stack]} if others else {}
        now = _ConflictReport(message, {"resource": str(use.resource), "detail": detail, **more})
        before = self._reported.get((use.node, use.boot_id, use.resource))
        if before == now:
            return
        if before and before.message in self.warnings:
            self.warnings.remove(before.message)
        self._reported[use.node, use.boot_id, use.resource] = now
        if is_pool(use.resource.lun):
            log.critical("%s. Stop it on one node, or set pool_lease = false in the rule of a snapshot", message)
        else:
            log.critical(
                "%s; nothing new on it is permitted. End one of the two uses, then check the filesystem", message
            )
        self._warn(*now)

    def _warn(self, message: str, facts: Mapping[str, object]) -> None:
        self.warnings.append(message)
        del self.warnings[:-MAX_WARNINGS]
        self._notice("conflict", message, facts)

    def _report_ended(self) -> None:
        still = {(use.node, use.boot_id, use.resource) for use in self.known}
        ended = [self._reported.pop(key) for key in self._reported.keys() - still]
        ended += [_ConflictReport(message, {}) for message, found in self._unleased.items() if not found]
        over = {each.message for each in ended}
        self._objections = {dev: message for dev, message in self._objections.items() if message not in over}
        for message, facts in ended:
            self._unleased.pop(message, None)
            self.without_lease.pop(message, None)
            if message in self.warnings:
                self.warnings.remove(message)
            log.warning("over: %s", message)
            self._notice("conflict-over", message, facts)


def _describe_handover_conflict(use: DoubleUse) -> str:
    """Describe a conflict in a hand-over. Return "" for any other conflict."""
    return f"{use.says} on {use.node}" if use.node in use.holders else ""
