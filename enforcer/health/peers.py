# SPDX-License-Identifier: GPL-2.0-or-later
"""Compare the nodes' states, to find nodes that may write without a lease to a guarded disk.

A node is reported if it can do that, or if it is not known whether it can. A disk that no node guards is no finding.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from shlex import quote

from enforcer.model import node_state
from enforcer.model.disks import disk_facts
from enforcer.model.disks.resource import ResourceId
from enforcer.model.findings import CODES, Finding, finding, format_names
from enforcer.model.lease import NodeRecord
from enforcer.model.node_state import GateState, GuardLevel, LunGuard, NodeState
from enforcer.model.obstacles import Obstacle
from enforcer.model.store_moves import remedy_to_follow
from enforcer.model.versions import UPGRADE_FIRST
from enforcer.util.manual import manual_page

_NOT_ENFORCED = (GuardLevel.OFF, GuardLevel.AUDIT)
# And the guards that the LUN itself may have.
_UNLISTED = {GuardLevel.MIXED: (GuardLevel.ENFORCE,), GuardLevel.PARTS: _NOT_ENFORCED}
_DAMAGED = f"see {manual_page('when-parts-fail', 'A record that cannot be read')}"
_SHUTDOWN_S = 15 * 60  # a reboot of a large server may take that long
_NO_GATE = LunGuard(GuardLevel.OFF)


@dataclass(frozen=True, slots=True)
class PeerNode:
    """One node, as the store has it. ``state`` is None unless it is of the node's present or last boot."""

    node: str
    live: bool
    version: str = ""
    policy_digest: str = ""
    luns: frozenset[str] | None = None  # None if it has never published which it sees
    state: NodeState | None = None
    system: frozenset[ResourceId] = frozenset()  # it has published that its system lives there
    is_too_old: bool = False  # its live boot runs a version before 0.6.0
    damaged: str = ""  # a record of it that cannot be read

    @property
    def is_detached(self) -> bool:
        return self.state is not None and self.state.gate is GateState.OFF

    @property
    def is_removed(self) -> bool:
        return self.state is not None and self.state.removed

    @property
    def has_just_shut_down(self) -> bool:
        """True if it has shut down cleanly a short time ago. Its clock may be ahead of this node's."""
        state = self.state
        return not self.live and state is not None and abs(int(time.time()) - state.shutdown_s) < _SHUTDOWN_S

    @property
    def obstacles(self) -> tuple[Obstacle, ...]:
        """Its obstacles; none if it is silent or has no gate, because they are out of date then."""
        return self.state.obstacles if self.state is not None and self.live and not self.is_detached else ()

    @property
    def guards(self) -> Mapping[str, LunGuard]:
        if self.state is None:
            return {}
        return dict.fromkeys(self.state.guards, _NO_GATE) if self.is_detached else self.state.guards


@dataclass(frozen=True, slots=True)
class _MovedPeer(PeerNode):
    """A node that has left by ``enforcer store confirm``."""

    blocks_leases: bool = False  # its LUNs get no new lease


def peers_from_records(records: Iterable[NodeRecord]) -> list[PeerNode]:
    """Make one peer of all records of a node. After a reboot, a store may have one for each boot."""
    by_node: dict[str, list[NodeRecord]] = {}
    for record in sorted(records, key=lambda record: (record.holder.node, not record.live, not record.luns)):
        by_node.setdefault(record.holder.node, []).append(record)
    return [replace(_peer(found), damaged=max(x.damaged for x in found)) for found in by_node.values()]


def _peer(records: Sequence[NodeRecord]) -> PeerNode:
    newest = records[0]
    record_with_facts = next((each for each in records if each.luns or each.policy_digest), None)
    if record_with_facts is None:
        return PeerNode(newest.holder.node, newest.live)
    published = disk_facts.read(record_with_facts.luns)
    state = node_state.read(published.state, published.luns | published.former)
    return (
        partial(_MovedPeer, blocks_leases=disk_facts.MOVED in record_with_facts.luns)
        if disk_facts.LEFT in record_with_facts.luns
        else PeerNode
    )(
        newest.holder.node,
        newest.live,
        published.version or disk_facts.FIRST_VERSION,
        record_with_facts.policy_digest,
        published.luns | published.former,
        state if state is not None and state.boot_id == newest.holder.boot_id else None,
        frozenset(use.resource for use in published.uses if use.system),
        record_with_facts.describes_live_boot and bool(disk_facts.too_old_version(record_with_facts.luns)),
    )


def listed_resources(records: Iterable[NodeRecord]) -> frozenset[ResourceId]:
    """Find the parts that these nodes guard differently from their LUNs, and their system disks."""
    states = (entry for record in records for entry in record.luns if entry.startswith(disk_facts.STATE))
    return frozenset(
        each for state in states for each in node_state.differing_resources(state.removeprefix(disk_facts.STATE))
    )


def findings_for_node(me: PeerNode, others: Iterable[PeerNode]) -> Iterator[Finding]:
    """Yield the findings of one node about the others, and about its own writes to their disks."""
    mine = _GuardedLuns([me])
    exposed: dict[str, list[str]] = {}  # by this node; disk -> the nodes that guard it
    loose = _not_fully_guarded(me)
    for peer in others:
        yield from _findings_about(peer, mine)
        theirs = peer.guards if peer.live else {}  # a silent node may come back with another policy
        for lun in loose.keys() & theirs.keys():
            for disk in _unguarded_parts(lun, me, loose[lun], theirs[lun], peer.policy_digest):
                exposed.setdefault(disk, []).append(peer.node)
    if exposed:
        disks = sorted(exposed)
        nodes = sorted({node for each in exposed.values() for node in each})
        message = (
            f"{me.node} can write unasked to {format_names(disks)}, "
            f"which {format_names(nodes)} {_verb(nodes)}: {_unguarded_reason(me, disks)}"
        )
        yield finding("unguarded-here", me.node, message, disks=disks)


def missing_agent_findings(others: Iterable[PeerNode], agents: Collection[str]) -> Iterator[Finding]:
    """Yield a finding for each node that none of these fence agents can switch off.

    Having no agent at all is taken as deliberate.
    """
    for peer in others if agents else ():
        if peer.node not in agents and not (isinstance(peer, _MovedPeer) or peer.is_removed):
            message = f"{peer.node} has no fence agent here, so nothing switches it off if it fails"
            table = peer.node if re.fullmatch(r"[\w-]+", peer.node, re.ASCII) else json.dumps(peer.node)
            remedy = f"add [fencing.{table}] to enforcer.toml, then: systemctl restart enforcerd"
            remedy += f"; or, if its host name has changed by mistake, set [node] name on {peer.node}"
            yield finding("peer-without-agent", peer.node, message, remedy)


def findings_for_cluster(nodes: Collection[PeerNode]) -> Iterator[Finding]:
    """Yield the findings about each node, as any of the others has them."""
    guarded = _GuardedLuns(node for node in nodes if node.live)
    for peer in nodes:
        yield from _findings_about(peer, guarded)


class _GuardedLuns:
    """The LUNs on which some nodes enforce. Nodes that guard a LUN alike are compared only once."""

    def __init__(self, nodes: Iterable[PeerNode]) -> None:
        # By LUN, and by the way of guarding.
        self._nodes_by_guard: dict[str, dict[tuple[LunGuard, str], list[str]]] = {}
        for node in nodes:
            for lun, guard in node.guards.items():
                if not _all_parts(guard) <= set(_NOT_ENFORCED):
                    self._nodes_by_guard.setdefault(lun, {}).setdefault((guard, node.policy_digest), []).append(
                        node.node
                    )

    def writable_by(self, peer: PeerNode) -> list[str]:
        """List the guarded disks that a node can write to without a lease."""
        found = {
            disk
            for lun, loose in _not_fully_guarded(peer).items()
            for way in self._nodes_by_guard.get(lun, ())
            for disk in _unguarded_parts(lun, peer, loose, *way)
        }
        return sorted(found)

    def seen_by(self, peer: PeerNode) -> list[str]:
        """List the LUNs that a node may see, and that another one guards."""
        # A detached node does not publish the LUNs that it gets later.
        seen = (
            self._nodes_by_guard.keys()
            if peer.luns is None or peer.is_detached
            else self._nodes_by_guard.keys() & peer.luns
        )
        return sorted(lun for lun in seen if any(nodes != [peer.node] for nodes in self._nodes_by_guard[lun].values()))


def _findings_about(peer: PeerNode, guarded: _GuardedLuns) -> Iterator[Finding]:
    node = peer.node
    if isinstance(peer, _MovedPeer):
        if disks := guarded.seen_by(peer):
            message = f"{node} has moved to another lease store, and may use {format_names(disks)} there"
            message += "; no new lease is granted here for that" * peer.blocks_leases
            yield finding("peer-moved", node, message, remedy_to_follow(node), disks)
        return
    too_old = guarded.seen_by(peer) if peer.live and peer.is_too_old else []
    if too_old:
        message = f"{node} runs version {peer.version}, so no new lease is granted for {format_names(too_old)}"
        yield finding("peer-too-old", node, message, disks=too_old)
    if disks := guarded.writable_by(peer):
        message = f"{node} can write unasked to {format_names(disks)}: {_unguarded_reason(peer, disks)}"
        message += "" if peer.live or peer.is_removed else ". It has no session now"
        yield finding("peer-unguarded", node, message, _remedy_for_unguarded(peer, disks), disks)
    named = {*disks, *too_old}
    if named and peer.is_detached:
        return
    if (reason := uncertainty_reason(peer)) and (disks := [lun for lun in guarded.seen_by(peer) if lun not in named]):
        message = f"{node} {reason}, and may write unasked to {format_names(disks)}"
        if peer.live:
            remedy = _DAMAGED if peer.damaged else remedy_for_absent(peer) if peer.is_detached else ""
            yield finding("peer-unknown", node, message, remedy, disks)
        elif peer.has_just_shut_down and not peer.is_detached:
            yield finding(
                "peer-shut-down", node, f"{node} has shut down cleanly, less than 15 minutes ago", disks=disks
            )
        else:
            yield finding("peer-silent", node, message, remedy_for_absent(peer), disks)


def uncertainty_reason(peer: PeerNode) -> str:
    """Return why the state of a node may not be true now, or ""."""
    if peer.is_removed:
        return "has removed mount-enforcer"
    if not peer.live:
        return "has no session"
    if peer.damaged:
        return f"has a record that cannot be read ({peer.damaged})"
    if peer.state is None:
        return f"(version {peer.version}) has not reported its state" if peer.version else "has not reported its state"
    if peer.is_detached:
        return "is detached"
    return "has a gate that ends with its daemon" if peer.state.gate is GateState.UNPINNED else ""


def remedy_for_absent(peer: PeerNode) -> str:
    """Return the remedy for a node that is silent, detached, or without the package."""
    retire = f"here: enforcer node retire {quote(peer.node)}"
    if peer.is_removed:
        wait = " and wait until it is silent" if peer.live else ""
        return f"install it there again; or take the shared disks from {peer.node}{wait}, then {retire}"
    if peer.live:
        return UPGRADE_FIRST if peer.is_too_old else f"on {peer.node}: enforcer on"
    if peer.has_just_shut_down:
        return f"wait for {peer.node}, or start it"
    return f"start enforcerd there; or, if it has left these disks for good, {retire}"


def _remedy_for_unguarded(peer: PeerNode, disks: Iterable[str]) -> str:
    assert peer.state is not None
    if peer.is_detached or not peer.live:
        return remedy_for_absent(peer)
    if peer.state.mode != "enforce":
        return f"on that node: {CODES['daemon-audit'].remedy}"
    if _guards_of(peer.state, disks) == {GuardLevel.AUDIT}:
        return "on that node: enforcer policy promote --all"
    return "give that node the same rules, then on it: enforcer policy reload"


def _guards_of(state: NodeState, disks: Iterable[str]) -> set[GuardLevel]:
    return {state.guards[each.lun].level_of(each.path) for each in map(ResourceId.parse, disks)}


def _all_parts(guard: LunGuard) -> set[GuardLevel]:
    return {guard.whole, *(each for _, each in guard.parts)}


def _not_fully_guarded(peer: PeerNode) -> dict[str, LunGuard]:
    """Pick the LUNs that a node does not wholly guard."""
    return {lun: each for lun, each in peer.guards.items() if each.parts or each.whole is not GuardLevel.ENFORCE}


def _unguarded_parts(lun: str, node: PeerNode, writer: LunGuard, guard: LunGuard, policy: str) -> Iterator[str]:
    """Yield the largest parts of a LUN that a node with this policy guards, but ``node`` does not.

    No node can guard its own system. That is safe, because the others refuse what it uses without a lease.
    """
    same_policy = policy == node.policy_digest and not node.is_detached
    if same_policy and writer.whole in _UNLISTED.get(guard.whole, ()):
        return  # they only differ in how many of their parts they list
    paths = {path for path, _ in guard.parts}
    if not node.is_detached and writer.whole not in _UNLISTED:
        paths &= {path for path, _ in writer.parts}
    found: list[tuple[str, ...]] = []
    for path in sorted({(), *paths}):
        if not node.is_detached and any(map(ResourceId(lun, path).overlaps, node.system)):
            continue
        is_open = writer.level_of(path) in _NOT_ENFORCED or (writer.whole in _UNLISTED and not same_policy)
        if is_open and guard.level_of(path) not in _NOT_ENFORCED and not any(path[: len(x)] == x for x in found):
            found.append(path)
            yield str(ResourceId(lun, path))


def _unguarded_reason(peer: PeerNode, disks: Iterable[str]) -> str:
    assert peer.state is not None
    if peer.is_detached:
        return "it has removed mount-enforcer" if peer.is_removed else "its gate is detached"
    if peer.state.mode != "enforce":
        return "its daemon only records (enforcer=audit, --audit-only)"
    guards = _guards_of(peer.state, disks)
    words = {
        GuardLevel.AUDIT: "its policy only records (mode audit)",
        GuardLevel.OFF: "no rule guards it there, or its rule is off",
        GuardLevel.PARTS: "its policy guards only some parts",
        GuardLevel.MIXED: "its policy leaves some parts out",
    }
    return "; ".join(message for guard, message in words.items() if guard in guards)


def _verb(nodes: Sequence[str]) -> str:
    return "guards" if len(nodes) == 1 else "guard"


def guard_counts(peer: PeerNode) -> dict[str, int] | None:
    """Count the LUNs on which a node enforces, and those that it only audits. None if unknown."""
    if peer.state is None:
        return None
    guards = [_all_parts(each) for each in peer.guards.values()]
    enforced = sum(not each <= set(_NOT_ENFORCED) for each in guards)
    return {
        "enforce": enforced,
        "audit": sum(GuardLevel.AUDIT in each and each <= set(_NOT_ENFORCED) for each in guards),
    }
