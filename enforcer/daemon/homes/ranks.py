# SPDX-License-Identifier: GPL-2.0-or-later
"""Decides which node has used a stack last. No I/O.

The last grant on a LUN cannot show that: the LUN may hold other volumes, a probe gets a grant too, and Kubernetes
forgets it. So each node publishes a *rank* for its stacks among its LUNs, where it outlasts the node's session. A
rank is normally the token of the node's lease, and tokens only grow.

Before the installation, udev has started a stack on all nodes, and any of them may have got the lease. So a stack that
is older than its lease counts for little until something has it open.

A node of 0.6.0, or one without the hold, publishes no ranks. Its leases and grants speak for it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cached_property

from enforcer.boot.fstab.homes import HomeNote
from enforcer.daemon.homes.stacks import HeldStack
from enforcer.daemon.homes.use_index import UseIndex
from enforcer.model.disks.disk_facts import HOME, uses_in
from enforcer.model.disks.resource import Mode
from enforcer.model.lease import HeldLease, Holder, Lease, NodeRecord

IDLE, OPEN = 0, 1  # the ranks of a stack that has run without a use, and of a use without the lease
_ALL = f"{HOME}all"
_MAX_RANKS = 200  # ranks of one node, of about 40 bytes each
_ENTRY = re.compile(rf"{HOME}(\w+):([0-9]{{1,20}})")


def entries(homes: Mapping[str, HomeNote]) -> frozenset[str]:
    """Make the entries that a node publishes."""
    ranks = [f"{HOME}{key}:{home.rank}" for key, home in sorted(homes.items())]
    return frozenset([*ranks, _ALL] if len(ranks) <= _MAX_RANKS else ranks[:_MAX_RANKS])


def is_older_than_lease(leases: Iterable[Lease]) -> bool:
    """Return True if a stack ran before it got these leases.

    Only the lease of a request names its kind.
    """
    return not any("kind" in lease.facts for lease in leases)


class PeerRanks:
    """The records of the other nodes. Those that this machine has left under a former name do not count."""

    def __init__(self, records: Sequence[NodeRecord], me: Holder) -> None:
        self._me = me
        self._records = [each for each in records if self.is_other(each.holder)]
        self._publish_all = {each.holder.node for each in self._records if _ALL in each.luns}
        self._ranks: dict[str, list[tuple[int, NodeRecord]]] = {}
        for record in self._records:
            for found in filter(None, map(_ENTRY.fullmatch, record.luns)):
                self._ranks.setdefault(found[1], []).append((int(found[2]), record))

    def is_other(self, holder: Holder) -> bool:
        return holder.node != self._me.node and holder.boot_id not in (self._me.boot_id, *(self._me.after or ()))

    def ranks(self, stack: HeldStack) -> dict[str, int]:
        """Return the rank of each node that has one. A stack on other LUNs is a copy with the same UUID."""
        found = sorted(self._ranks.get(stack.key, ()), key=lambda each: each[0])
        return {x.holder.node: rank for rank, x in found if any(disk.lun in x.luns for disk in stack.disks)}

    def rank_above(self, stack: HeldStack, token: int) -> int:
        """Return the rank for a use under this token. The tokens of a new store begin below the old ranks."""
        return max(token, max(self.ranks(stack).values(), default=OPEN) + 1)

    def unpublished_nodes(self) -> list[str]:
        """Name the running nodes that have published nothing. sanlock drops a node's entries when it joins again."""
        return sorted(x.holder.node for x in self._records if x.live and (x.luns_unknown or not x.policy_digest))

    def later_user(
        self, stack: HeldStack, home: HomeNote, leases: Collection[HeldLease], grants: Mapping[str, tuple[str, int]]
    ) -> str:
        """Name a node that has used a stack since this one did, or return "". ``leases`` are those of the stack."""
        mine = (-home.rank, self._me.node)  # of equal ranks, the first name wins
        higher = [(-rank, node) for node, rank in self.ranks(stack).items() if (-rank, node) < mine]
        if higher:
            return min(higher)[1]
        writers = (x.lease for x in leases if x.lease.mode is not Mode.PR and self.is_other(x.lease.holder))
        users = [lease.holder.node for lease in writers]
        last_grants = (grants[lun] for lun in sorted(stack.own_luns) if lun in grants)
        users += (node for node, token in last_grants if token > home.token and node != self._me.node)
        if home.rank == IDLE:
            users += self._unleased.of_stack(stack)
        return next((node for node in users if node not in self._publish_all), "")

    @cached_property
    def _unleased(self) -> UseIndex[str]:
        """The nodes that use a resource without a lease."""
        return UseIndex((use.resource, x.holder.node) for x in self._records for use in uses_in(x.luns))
