# SPDX-License-Identifier: GPL-2.0-or-later
"""A filesystem in use on two nodes: said loudly on both, and nothing new begins on either as long as it lasts.

It happens to what was mounted before anybody asked: enforcerd off, the gate out of force, a rule that came later. A use
that goes on cannot be refused any more. So the node that lacks the lease writes it on the board (``stores/board.py``),
whose other readers learn by that what no lease tells; whoever holds the resource shouts as well, and everybody refuses
what is new on it, the holder too: what it mounts may be destroyed already.

It also happens if both nodes of a hand-over write. Both have a lease then, so the node that tells is among the holders.

The board has one record for each name. One of another boot under this name may be that of a second machine. It counts
like any other node's, and this node writes nothing while it stands.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

from enforcer.daemon.devices.guard.lease_entries import LeaseEntries
from enforcer.daemon.devices.peers.stack_names import StackNames, by_stack, disk_of
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.lease import Denied, Holder, Standing
from enforcer.stores.board import Board, DoubleUse, TellsUses
from enforcer.stores.interface import Telling

log = logging.getLogger(__name__)
MOST_WARNINGS = 20


class _Shouted(NamedTuple):
    sentence: str
    facts: Mapping[str, object]  # of its notes in the audit log


class Conflicts:
    """What is in use on two nodes, as far as this one knows. All methods run on the daemon's loop."""

    def __init__(
        self,
        board: Board,
        devices: LeaseEntries,
        me: Holder,
        notice: Callable[[str, str, Mapping[str, object]], None],
        *,
        in_handovers: Callable[[], Mapping[ResourceId, DoubleUse]],
    ) -> None:
        """``in_handovers()``: the hand-overs in which this node has found that both nodes write.

        ``notice(kind, sentence, facts)`` writes to the audit log.
        """
        self._board, self._devices, self._me = board, devices, me
        self._notice = notice
        self.warnings: list[str] = []  # for status: the newest of what was shouted and is not over
        self._mine: dict[ResourceId, DoubleUse] = {}
        self._before: dict[ResourceId, DoubleUse] = {}
        self._found_on: dict[ResourceId, DevNum] = {}  # the devices of both
        self._told: dict[tuple[str, str, ResourceId], _Shouted] = {}  # what was shouted, and is not over
        self._unleased: dict[str, bool] = {}  # the warnings of unclear(), and whether this round has found each again
        self.without_lease: dict[str, str] = {}  # the same warnings -> their devices
        self._objections: dict[DevNum, str] = {}  # those of them that a lease does not end
        self.known: tuple[DoubleUse, ...] = ()
        self._in_handovers = in_handovers
        self._names = StackNames({})

    def found(self, device: Device, denied: Denied) -> None:
        """A use here of what others hold, found in this round.

        If only the sectors are the same, it is told under the name of the other node's lease: that node knows no other.
        """
        says = self._names.says(device)
        theirs = (held.lease.resource for held in denied.blocking)
        for resource in (*device.resources, *(r for r in theirs if not any(map(r.meets, device.resources)))):
            holders = tuple(
                dict.fromkeys(b.lease.holder.node for b in denied.blocking if b.lease.resource.meets(resource))
            )
            if holders:
                self._mine[resource] = DoubleUse(self._me.node, self._me.boot_id, resource, says, holders)
                self._found_on[resource] = device.dev

    def begin(self, names: StackNames | None = None) -> None:
        """A round begins: what is not found again is over."""
        self._names = names or StackNames({})
        self._before, self._mine = self._mine, {}
        self._found_on = {resource: self._found_on[resource] for resource in self._before}
        self._unleased = dict.fromkeys(self._unleased, False)

    def unclear(self, device: Device, denied: Denied) -> None:
        """The device is in use here without a lease, and nobody says who has it: a conflict known before goes on."""
        for resource, use in self._before.items():
            if resource in device.resources or self._found_on[resource] == device.dev:
                self._mine[resource] = use
        sentence = f"{self._names.says(device)} here, and {denied.reason}"
        if sentence not in self._unleased:
            log.critical("IN USE WITHOUT A LEASE: %s", sentence)
            self._warn(sentence, {})
        self._unleased[sentence] = True
        self.without_lease[sentence] = device.name
        if denied.standing is Standing.ELSEWHERE:
            self._objections[device.dev] = sentence

    def leased(self, dev: DevNum) -> None:
        """Note a use that has its lease in this round. A warning of the cluster manager's objection stays."""
        if sentence := self._objections.get(dev):
            self._unleased[sentence] = True

    async def settle(self, held: Collection[ResourceId], now: Telling | None = None) -> None:
        """The round is over: tell the others, hear them, shout, refuse. Raises StoreUnavailable.

        ``held``: here. ``now``: the round's look at the store; if it did not see the board, that is read.
        """
        found = {**self._in_handovers(), **self._mine}
        mine = tuple(found[resource] for resource in sorted(found))
        # nothing new from now on, even if the store is silent
        self._refuse((*mine, *(use for use in self.known if not self._is_mine(use))))
        posted = now.uses() if isinstance(now, TellsUses) else await self._board.read()
        record = tuple(sorted((u for u in posted if u.node == self._me.node), key=lambda u: u.resource))
        if record != mine and all(map(self._is_mine, record)):
            await self._board.post(mine)
        self._refuse((*mine, *(use for use in posted if not self._is_mine(use))))
        for stack in by_stack(mine):
            use = stack[0]
            self._shout(stack, _both_write(use) or f"{use.says} here, and leased to {' and '.join(use.holders)}")
        theirs = (use for use in self.known if not self._is_mine(use))
        for stack in by_stack(use for use in theirs if any(use.resource.meets(own) for own in held)):
            use = stack[0]
            without = f"{use.says} {self._where(use)}, which has no lease of it, and leased here"
            self._shout(stack, _both_write(use) or without)
        self._over()

    def shouted(self) -> list[tuple[ResourceId, str]]:
        """List the conflicts that concern this node, each with its warning."""
        return [(resource, told.sentence) for (_, _, resource), told in self._told.items()]

    def _is_mine(self, use: DoubleUse) -> bool:
        return (use.node, use.boot_id) == (self._me.node, self._me.boot_id)

    def _where(self, use: DoubleUse) -> str:
        if use.node != self._me.node:
            return f"on {use.node}"
        return "here" if self._is_mine(use) else f"on another {use.node} (boot id {use.boot_id})"

    def _refuse(self, known: tuple[DoubleUse, ...]) -> None:
        self.known = known
        self._devices.set_double({use.resource: self._sentence(use) for use in known})

    def _sentence(self, use: DoubleUse) -> str:
        without = f"{use.says} {self._where(use)} without a lease, which {' and '.join(use.holders)} has"
        return f"in use on two nodes: {_both_write(use) or without}"

    def _shout(self, stack: Sequence[DoubleUse], what: str) -> None:
        """Report a stack once, under its first resource."""
        use, *others = stack
        for other in others:  # the stack has grown
            part = self._told.pop((other.node, other.boot_id, other.resource), None)
            if part and part.sentence in self.warnings:
                self.warnings.remove(part.sentence)
        sentence = f"IN USE ON TWO NODES: {disk_of(use)}: {what}"
        more = {"resources": [str(each.resource) for each in stack]} if others else {}
        now = _Shouted(sentence, {"resource": str(use.resource), "detail": what, **more})
        before = self._told.get((use.node, use.boot_id, use.resource))
        if before == now:
            return
        if before and before.sentence in self.warnings:
            self.warnings.remove(before.sentence)
        self._told[use.node, use.boot_id, use.resource] = now
        if is_pool(use.resource.lun):
            log.critical("%s. Stop it on one node, or set pool_lease = false in the rule of a snapshot", sentence)
        else:
            log.critical(
                "%s; nothing new on it is permitted. End one of the two uses, then check the filesystem", sentence
            )
        self._warn(*now)

    def _warn(self, sentence: str, facts: Mapping[str, object]) -> None:
        self.warnings.append(sentence)
        del self.warnings[:-MOST_WARNINGS]
        self._notice("conflict", sentence, facts)

    def _over(self) -> None:
        still = {(use.node, use.boot_id, use.resource) for use in self.known}
        ended = [self._told.pop(key) for key in self._told.keys() - still]
        ended += [_Shouted(sentence, {}) for sentence, found in self._unleased.items() if not found]
        over = {each.sentence for each in ended}
        self._objections = {dev: sentence for dev, sentence in self._objections.items() if sentence not in over}
        for sentence, facts in ended:
            self._unleased.pop(sentence, None)
            self.without_lease.pop(sentence, None)
            if sentence in self.warnings:
                self.warnings.remove(sentence)
            log.warning("over: %s", sentence)
            self._notice("conflict-over", sentence, facts)


def _both_write(use: DoubleUse) -> str:
    """The words for a conflict in a hand-over, or "" for another one."""
    return f"{use.says} on {use.node}" if use.node in use.holders else ""
