# SPDX-License-Identifier: GPL-2.0-or-later
"""The rules by which a store that went back in time gets its leases from the nodes. No I/O.

Each node reports what it uses, and its own leases in the store are made to say that. A node that has not reported may
use any LUN that it can see. So it gets a stranded lease of each, under a boot id that no kernel has: nobody knows in
which boot it is, and a fencing of the boot in the copy would prove nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import permutations
from typing import NamedTuple, Protocol, runtime_checkable

from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.disks.volumes import WISHES
from enforcer.model.lease import UNREPORTED, Claim, Holder, Lease
from enforcer.model.lease_names import is_name
from enforcer.stores.exclusion import excludes

LAST_BOOT = "last_boot_id"  # a fact of the lease of a node that has not reported: its boot as the copy knew it, or ""


@dataclass(frozen=True, slots=True)
class RebuildReport:
    """One node's report for a rebuild.

    A lease with the token 0 is a use whose token the daemon does not know.
    """

    uses: tuple[Lease, ...]
    sees: Mapping[str, frozenset[str]]  # node -> the LUNs that it saw, as far as the reporter remembers


class StoreRebuildResult(NamedTuple):
    """The outcome of a rebuild."""

    epoch: int
    reported: Mapping[str, int]  # node -> number of its leases
    stranded: tuple[Lease, ...]


class StoreRebuilder(Protocol):
    """One node's part in a rebuild."""

    async def report(self, gather: Callable[[], Awaitable[RebuildReport]]) -> bool:
        """Report, unless that is done. True if this node may use the store again. Raises EnforcerError."""

    async def rebuild(self, *, force: bool) -> StoreRebuildResult:
        """Give the nodes time to report, and end the stop. ``force``: stop the store first. Raises EnforcerError."""


@runtime_checkable
class HasRebuilder(Protocol):
    """A store that can be rebuilt."""

    def rebuilder(self) -> StoreRebuilder | None:
        """Return this node's rebuilder; None if it does not remember the store's history."""


class LeaseChanges(NamedTuple):
    """Leases to write, and after that leases to delete.

    A store keeps one lease for each node and resource.
    """

    put: list[Lease]
    drop: list[Lease]


def is_unheard(lease: Lease) -> bool:
    """Return True if the lease only stands for what a node that has not reported might use."""
    return lease.holder.boot_id.startswith(UNREPORTED)


def can_vouch_for(me: Holder, lease: Lease) -> bool:
    """Return True if this boot can confirm that the lease is not in use.

    A clone cannot confirm that of the original's.
    """
    boot_id = (lease.facts.get(LAST_BOOT) or me.boot_id) if is_unheard(lease) else lease.holder.boot_id
    return lease.holder.node == me.node and (boot_id == me.boot_id or me.follows(boot_id))


def changes_for_report(me: Holder, uses: Iterable[Lease], stored: Collection[Lease], *, stopped: bool) -> LeaseChanges:
    """Compute the changes that make this node's leases match its uses.

    In a stopped store, other leases may be outdated, and the rebuild decides. In a rebuilt one they count, and a use in
    their way gets no lease: the daemon then finds it, and raises the alarm of a conflict.
    """
    own = {lease.resource: lease for lease in stored if lease.holder.node == me.node}
    others = _by_lun(lease for lease in stored if lease.holder.node != me.node and not is_unheard(lease))
    kept = {}
    for use in uses:
        existing = own.get(use.resource)
        if (
            existing is not None
            and not can_vouch_for(me, existing)
            and (is_unheard(existing) or existing.token > use.token)
        ):
            continue  # of another machine with this name
        if stopped or not any(_collide(use, other) for other in others.get(use.resource.lun, ())):
            kept[use.resource] = use
    return LeaseChanges(
        [
            use
            for resource, use in kept.items()
            if resource not in own or _comparable(own[resource]) != _comparable(use)
        ],
        [lease for resource, lease in own.items() if resource not in kept and can_vouch_for(me, lease)],
    )


def changes_for_rebuild(
    stored: Collection[Lease], reporters: Collection[str], sees: Mapping[Holder, Iterable[str]], stop_id: str
) -> LeaseChanges:
    """Compute the changes that strand all that the nodes without a report could use.

    Of two leases that collide, a writer's or the later stays.
    """
    unheard = [lease for lease in stored if lease.holder.node not in reporters and not is_name(lease.resource.lun)]
    boots = {lease.holder.node: lease.facts.get(LAST_BOOT, lease.holder.boot_id) for lease in unheard}
    boots |= {holder.node: holder.boot_id for holder in sees if holder.boot_id}
    wanted = {(holder.node, lun) for holder, luns in sees.items() if holder.node not in reporters for lun in luns}
    wanted |= {(lease.holder.node, lease.resource.lun) for lease in unheard if lease.resource.lun != WISHES}
    existing = {
        (lease.holder.node, lease.resource.lun) for lease in unheard if lease.holder.boot_id == UNREPORTED + stop_id
    }
    put = [
        Lease(
            ResourceId(lun),
            Mode.EX,
            Holder(node, UNREPORTED + stop_id, ""),
            0,
            "",
            facts={LAST_BOOT: boots.get(node, "")},
        )
        for node, lun in sorted(wanted - existing)
    ]
    drop = [lease for lease in unheard if lease.resource.path or (lease.holder.node, lease.resource.lun) not in wanted]
    real = (x for x in stored if not is_unheard(x) and (x.holder.node in reporters or is_name(x.resource.lun)))
    for leases in _by_lun(real).values():
        lost = {
            id(one): one for one, other in permutations(leases, 2) if _rank(one) < _rank(other) and _collide(one, other)
        }
        drop += lost.values()
    return LeaseChanges(put, drop)


def _rank(lease: Lease) -> tuple[bool, int]:
    return lease.mode is not Mode.PR, lease.token


def _collide(one: Lease, other: Lease) -> bool:
    if (one.holder.node, one.holder.boot_id) == (other.holder.node, other.holder.boot_id):
        return False
    handed_over = one.handover is not None and (one.resource, one.handover) == (other.resource, other.handover)
    return not handed_over and excludes(one, Claim(other.resource, other.mode, other.extents))


def _comparable(lease: Lease) -> Lease:
    return replace(lease, since="", facts={})


def _by_lun(leases: Iterable[Lease]) -> dict[str, list[Lease]]:
    found: dict[str, list[Lease]] = {}
    for lease in leases:
        found.setdefault(lease.resource.lun, []).append(lease)
    return found
