# SPDX-License-Identifier: GPL-2.0-or-later
"""Describe leases, devices and nodes for ``enforcer status`` and ``enforcer who``.

It shows the store, the kernel and the storage side by side, and where they disagree. A query here may be slow or fail;
verdicts never wait for it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import asdict
from pathlib import Path
from typing import NamedTuple

from enforcer.daemon.devices.guard.guard_leases import GuardLeaseState
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.devices.peers.stack_names import disk_of, group_by_stack
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.release.kept_leases import KeptLeases, describe_kept
from enforcer.kernel.abi import GuardState
from enforcer.kernel.tables import Tables
from enforcer.model.disks.disk_facts import read
from enforcer.model.disks.resource import GIVE_A_NAME
from enforcer.model.fenced_nodes import FencedNodes
from enforcer.model.guarantee import CutReadiness
from enforcer.model.lease import UNREADABLE, HeldLease, Lease, Liveness, NodeRecord
from enforcer.model.lease_names import name_of
from enforcer.node.guarantee_offer import current_offer
from enforcer.node.identity import read_tiers
from enforcer.node.run_files import read_heartbeat, revoker_problem
from enforcer.stores import terms
from enforcer.stores.conflict_board import DoubleUse
from enforcer.stores.refusals import why_unproven
from enforcer.util.escape import for_terminal


def describe_lease(held: HeldLease) -> dict[str, object]:
    """Describe one lease of the store."""
    own = held.lease
    return {
        "resource": str(own.resource),
        "mode": str(own.mode),
        "token": own.token,
        "since": own.since,
        "guarantee": str(own.guarantee),
        "liveness": str(held.liveness),
        "facts": {for_terminal(k): for_terminal(v) for k, v in own.facts.items()},
        "holder": {"node": own.holder.node, "boot_id": own.holder.boot_id, "session": own.holder.session},
        **terms.encode_terms(own),
        **({"doubt": reason} if (reason := why_unproven(held)) else {}),
    }


def _is_unclaimed(known: KnownDevice) -> bool:
    """Return True if a missing claim changes what the default decides.

    A disk whose round is still to come may yet be claimed.
    """
    return bool(known.facts.claimed_by) or (known.facts.unproven and not (known.facts.pending or known.facts.seen_by))


def describe_device(known: KnownDevice, tables: Tables, leases: Leases) -> dict[str, object]:
    """Describe one device of this node, with its entries in the kernel's tables."""
    dev_info = known.device
    entry = tables.guard.get(dev_info.dev.to_kernel())
    _, inflight = leases.uses.counts_of(dev_info.dev)
    state = GuardState(entry.state) if entry is not None else GuardState.UNKNOWN
    return {
        "dev": str(dev_info.dev),
        "name": dev_info.name,
        "resources": [str(r) for r in dev_info.resources],
        "aliases": [for_terminal(a) for a in dev_info.aliases],
        **({"multipath": True} if dev_info.carrier else {}),
        "state": state.name.lower(),
        "token": int(entry.token) if entry is not None else 0,
        "uses": leases.uses.permitted_count(dev_info.dev),
        "inflight": inflight,
        "reader": dev_info.dev in leases.readers,
        "rule": known.guarding.rule or known.guarding.default,
        "system": dev_info.system,
        "problem": dev_info.problem,
        "seen_by": sorted(known.facts.seen_by),
        **({"only_fenced": True} if isinstance(known.facts.seen_by, FencedNodes) else {}),
        **({"claimed_by": sorted(known.facts.claimed_by)} if _is_unclaimed(known) else {}),
        "audit": known.guarding.audit,
        "in_use": dev_info.in_use,
        "named_by": dev_info.named_by,
        "unidentified": dev_info.unidentified,
        "remedy": GIVE_A_NAME if dev_info.unidentified and not dev_info.system else "",
    }


def describe_session_loss(run_dir: Path, worst_s: float | None) -> dict[str, object]:
    """Describe what happens to this node without its session.

    That is the promise, its reason, the longest takeover in seconds, and what is cut off.
    """
    tiers = read_tiers(run_dir)
    revoker = revoker_problem(run_dir)
    promised = current_offer(run_dir, CutReadiness(revoker))
    beat = read_heartbeat(run_dir)
    return {
        "guarantee": str(promised.guarantee),
        "reason": promised.reason,
        "revoker": revoker if tiers and tiers.cut_s and not tiers.pauses else "",
        "worst_takeover_s": round(worst_s, 1) if worst_s is not None else None,
        "cut": list(beat.cut) if beat else [],
        "failed": beat.failed if beat else "",
    }


class Disagreement(NamedTuple):
    """A line of ``who``, and what it is about."""

    message: str
    luns: tuple[str, ...] = ()
    device: str = ""  # the kernel's name
    boot_id: str = ""  # of a holder that is gone, if the line offers to confirm it as fenced


def describe_conflicts(known: Iterable[DoubleUse]) -> list[str]:
    """Return one line for each stack that a node uses although it is leased to others."""
    return [
        f"{disk_of(use)}: IN USE ON TWO NODES: {for_terminal(use.says)} on {use.node}, "
        f"and leased to {' and '.join(use.holders)}"
        for use, *_ in group_by_stack(known)
    ]


def kept(stored: Iterable[HeldLease], reasons: KeptLeases) -> list[str]:
    """Name the leases that a node keeps without a use, each with its reason."""
    return [describe_kept(held.lease, why) for held in stored if (why := reasons.reason_for(held))]


def describe_node(record: NodeRecord) -> dict[str, object]:
    """Describe one node as the store knows it."""
    published = read(record.luns)
    return {
        "node": record.holder.node,
        "boot_id": record.holder.boot_id,
        "live": record.live,
        "policy_digest": record.policy_digest,
        "luns": sorted(published.luns),
        "older": published.has_older_naming and bool(record.policy_digest),
        "disks": {lun: asdict(disk) for lun, disk in sorted(published.disks.items())},
        **({"luns_unknown": True} if record.luns_unknown else {}),
    }


def disagreements(
    stored: Iterable[HeldLease],
    nodes: Iterable[NodeRecord],
    held: Iterable[tuple[Lease, GuardLeaseState]],
    me: str,
    boot_id: str = "",
) -> list[str]:
    """List where the store, the daemon and the nodes disagree.

    ``layers.compare`` does that for each device.
    """
    return [each.message for each in find_disagreements(stored, nodes, held, me, boot_id)]


def find_disagreements(
    stored: Iterable[HeldLease],
    nodes: Iterable[NodeRecord],
    held: Iterable[tuple[Lease, GuardLeaseState]],
    me: str,
    boot_id: str,
) -> Iterator[Disagreement]:
    """Yield the same as :func:`disagreements`, each with what it is about."""
    mine_stored = (h.lease for h in stored if h.lease.holder.node == me and boot_id in ("", h.lease.holder.boot_id))
    tokens = {lease.resource: lease.token for lease in mine_stored if name_of(lease.resource) is None}
    mine = {kept.resource: kept.token for kept, _ in held}
    for resource, token in tokens.items():
        if mine.get(resource) != token:
            ours = f"has token {mine[resource]}" if resource in mine else "does not hold it"
            message = f"{resource}: the store says held here with token {token}, enforcerd {ours}"
            yield Disagreement(message, (resource.lun,))
    for resource, token in mine.items():
        if resource not in tokens:
            message = f"{resource}: enforcerd holds it with token {token}, the store does not"
            yield Disagreement(message, (resource.lun,))
    for h in stored:
        if h.liveness in (Liveness.STRANDED, Liveness.PREEMPTIBLE):
            holder = h.lease.holder
            message = (
                f"{h.lease.resource}: stranded, {holder.node} is gone but may still write: "
                f"enforcer fence confirm {holder.node} --boot-id {holder.boot_id}"
            )
            yield Disagreement(message, (h.lease.resource.lun,), boot_id=holder.boot_id)
        elif h.lease.holder.boot_id == UNREADABLE:
            message = f"{h.lease.resource}: its lease cannot be read, so the disk is refused"
            yield Disagreement(message, (h.lease.resource.lun,))
    nodes = list(nodes)
    for name, damaged in {n.holder.node: n.damaged for n in nodes if n.damaged}.items():
        yield Disagreement(f"{name} is unknown: {damaged} in the lease store cannot be read")
    digests = {n.policy_digest for n in nodes if n.live and n.policy_digest}
    if len(digests) > 1:
        yield Disagreement("the nodes do not have the same policy")
