# SPDX-License-Identifier: GPL-2.0-or-later
"""What ``enforcer status`` and ``enforcer who`` show: the store, the kernel and the storage side by side, and where
they disagree. A question here may be slow or fail; verdicts never wait for it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import asdict
from pathlib import Path
from typing import NamedTuple

from enforcer.daemon.devices.guard.grips import Hold
from enforcer.daemon.devices.known import Known
from enforcer.daemon.devices.peers.stack_names import by_stack, disk_of
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.release.kept_leases import KeptLeases, sentence
from enforcer.kernel.abi import GuardState
from enforcer.kernel.tables import Tables
from enforcer.model.disks.disk_facts import read
from enforcer.model.disks.resource import GIVE_A_NAME
from enforcer.model.fenced_nodes import FencedNodes
from enforcer.model.guarantee import Ready
from enforcer.model.lease import UNREADABLE, HeldLease, Lease, Liveness, NodeRecord
from enforcer.model.lease_names import name_of
from enforcer.node.files import read_beat, revoker_trouble
from enforcer.node.guarantee_offer import offered
from enforcer.node.identity import read_tiers
from enforcer.stores import terms
from enforcer.stores.board import DoubleUse
from enforcer.stores.claims import why_unproven
from enforcer.util.escape import for_terminal


def lease(held: HeldLease) -> dict[str, object]:
    """One lease of the store."""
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
        **terms.written(own),
        **({"doubt": doubt} if (doubt := why_unproven(held)) else {}),
    }


def _is_unclaimed(known: Known) -> bool:
    """Tell whether that changes what the default says. A disk whose round is still to come may yet be claimed."""
    return bool(known.facts.claimed_by) or (known.facts.unproven and not (known.facts.pending or known.facts.seen_by))


def device(known: Known, tables: Tables, leases: Leases) -> dict[str, object]:
    """One device of this node: what it is, and what the kernel's tables say of it."""
    it = known.device
    entry = tables.guard.get(it.dev.to_kernel())
    _, inflight = leases.uses.of(it.dev)
    state = GuardState(entry.state) if entry is not None else GuardState.UNKNOWN
    return {
        "dev": str(it.dev),
        "name": it.name,
        "resources": [str(r) for r in it.resources],
        "aliases": [for_terminal(a) for a in it.aliases],
        "state": state.name.lower(),
        "token": int(entry.token) if entry is not None else 0,
        "uses": leases.uses.permitted(it.dev),
        "inflight": inflight,
        "reader": it.dev in leases.readers,
        "rule": known.guarding.rule or known.guarding.default,
        "system": it.system,
        "problem": it.problem,
        "seen_by": sorted(known.facts.seen_by),
        **({"only_fenced": True} if isinstance(known.facts.seen_by, FencedNodes) else {}),
        **({"claimed_by": sorted(known.facts.claimed_by)} if _is_unclaimed(known) else {}),
        "audit": known.guarding.audit,
        "in_use": it.in_use,
        "named_by": it.named_by,
        "unidentified": it.unidentified,
        "remedy": GIVE_A_NAME if it.unidentified and not it.system else "",
    }


def lost(run_dir: Path, worst_s: float | None) -> dict[str, object]:
    """What becomes of this node without its session: promise, reason, longest takeover (s), and what is cut off."""
    tiers = read_tiers(run_dir)
    revoker = revoker_trouble(run_dir)
    promised = offered(run_dir, Ready(revoker))
    beat = read_beat(run_dir)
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


def conflicts(known: Iterable[DoubleUse]) -> list[str]:
    """Return one line for each stack that a node uses although it is leased to others."""
    return [
        f"{disk_of(use)}: IN USE ON TWO NODES: {for_terminal(use.says)} on {use.node}, "
        f"and leased to {' and '.join(use.holders)}"
        for use, *_ in by_stack(known)
    ]


def kept(stored: Iterable[HeldLease], reasons: KeptLeases) -> list[str]:
    """Name the leases that a node keeps without a use, each with its reason."""
    return [sentence(held.lease, why) for held in stored if (why := reasons.why(held))]


def node(record: NodeRecord) -> dict[str, object]:
    """One node as the store knows it."""
    told = read(record.luns)
    return {
        "node": record.holder.node,
        "boot_id": record.holder.boot_id,
        "live": record.live,
        "policy_digest": record.policy_digest,
        "luns": sorted(told.luns),
        "older": told.older and bool(record.policy_digest),
        "disks": {lun: asdict(disk) for lun, disk in sorted(told.disks.items())},
        **({"luns_unknown": True} if record.luns_unknown else {}),
    }


def disagreements(
    stored: Iterable[HeldLease],
    nodes: Iterable[NodeRecord],
    held: Iterable[tuple[Lease, Hold]],
    me: str,
    boot_id: str = "",
) -> list[str]:
    """Where store, daemon and nodes tell different stories; ``layers.compare`` knows about each device."""
    return [each.message for each in disagreeing(stored, nodes, held, me, boot_id)]


def disagreeing(
    stored: Iterable[HeldLease], nodes: Iterable[NodeRecord], held: Iterable[tuple[Lease, Hold]], me: str, boot_id: str
) -> Iterator[Disagreement]:
    """Yield the same as :func:`disagreements`, each with what it is about."""
    mine_stored = (h.lease for h in stored if h.lease.holder.node == me and boot_id in ("", h.lease.holder.boot_id))
    tokens = {lease.resource: lease.token for lease in mine_stored if name_of(lease.resource) is None}
    mine = {kept.resource: kept.token for kept, _ in held}
    for resource, token in tokens.items():
        if mine.get(resource) != token:
            ours = f"has token {mine[resource]}" if resource in mine else "does not hold it"
            said = f"{resource}: the store says held here with token {token}, enforcerd {ours}"
            yield Disagreement(said, (resource.lun,))
    for resource, token in mine.items():
        if resource not in tokens:
            said = f"{resource}: enforcerd holds it with token {token}, the store does not"
            yield Disagreement(said, (resource.lun,))
    for h in stored:
        if h.liveness in (Liveness.STRANDED, Liveness.PREEMPTIBLE):
            holder = h.lease.holder
            said = (
                f"{h.lease.resource}: stranded, {holder.node} is gone but may still write: "
                f"enforcer fence confirm {holder.node} --boot-id {holder.boot_id}"
            )
            yield Disagreement(said, (h.lease.resource.lun,), boot_id=holder.boot_id)
        elif h.lease.holder.boot_id == UNREADABLE:
            said = f"{h.lease.resource}: its lease cannot be read, so the disk is refused"
            yield Disagreement(said, (h.lease.resource.lun,))
    nodes = list(nodes)
    for name, damaged in {n.holder.node: n.damaged for n in nodes if n.damaged}.items():
        yield Disagreement(f"{name} is unknown: {damaged} in the lease store cannot be read")
    digests = {n.policy_digest for n in nodes if n.live and n.policy_digest}
    if len(digests) > 1:
        yield Disagreement("the nodes do not have the same policy")
