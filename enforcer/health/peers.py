# SPDX-License-Identifier: GPL-2.0-or-later
"""Compares the nodes' states: which node can write unasked to a disk that another one guards, and of which is that not
known. A disk that no node guards is no finding.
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
from enforcer.model.findings import CODES, Finding, finding, some
from enforcer.model.lease import NodeRecord
from enforcer.model.moves import to_follow
from enforcer.model.node_state import Gate, Guard, LunGuard, NodeState
from enforcer.model.obstacles import Obstacle
from enforcer.model.versions import UPGRADE_FIRST

_UNASKED = (Guard.OFF, Guard.AUDIT)
_UNLISTED = {Guard.MIXED: (Guard.ENFORCE,), Guard.PARTS: _UNASKED}  # and the guards that the LUN itself may have
_DAMAGED = 'see "A record that cannot be read" in docs/when-parts-fail.md'
_SHUTDOWN_S = 15 * 60  # a reboot of a large server may take that long
_NO_GATE = LunGuard(Guard.OFF)


@dataclass(frozen=True, slots=True)
class Peer:
    """One node, as the store has it. ``state`` is None unless it is of the node's present or last boot."""

    node: str
    live: bool
    version: str = ""
    policy_digest: str = ""
    luns: frozenset[str] | None = None  # None if it has never said which it sees
    state: NodeState | None = None
    system: frozenset[ResourceId] = frozenset()  # it has published that its system lives there
    heeds_uses: bool = True  # it refuses what another node uses without a lease, as versions from 0.5.0 on do
    is_too_old: bool = False  # it is from before 0.6.0
    damaged: str = ""  # a record of it that cannot be read

    @property
    def is_detached(self) -> bool:
        return self.state is not None and self.state.gate is Gate.OFF

    @property
    def is_removed(self) -> bool:
        return self.state is not None and self.state.removed

    @property
    def has_just_shut_down(self) -> bool:
        """Its clock may be ahead of this node's."""
        state = self.state
        return not self.live and state is not None and abs(int(time.time()) - state.shutdown_s) < _SHUTDOWN_S

    @property
    def obstacles(self) -> tuple[Obstacle, ...]:
        """Those of a node that is silent or has no gate are out of date."""
        return self.state.obstacles if self.state is not None and self.live and not self.is_detached else ()

    @property
    def guards(self) -> Mapping[str, LunGuard]:
        if self.state is None:
            return {}
        return dict.fromkeys(self.state.guards, _NO_GATE) if self.is_detached else self.state.guards


@dataclass(frozen=True, slots=True)
class _Moved(Peer):
    """A node that has left by ``enforcer store confirm``."""

    bars: bool = False  # its LUNs get no new lease


def peers_of(records: Iterable[NodeRecord]) -> list[Peer]:
    """Make one peer of all records of a node. After a reboot, a store may have one for each boot."""
    by_node: dict[str, list[NodeRecord]] = {}
    for record in sorted(records, key=lambda record: (record.holder.node, not record.live, not record.luns)):
        by_node.setdefault(record.holder.node, []).append(record)
    return [replace(_peer(found), damaged=max(x.damaged for x in found)) for found in by_node.values()]


def _peer(records: Sequence[NodeRecord]) -> Peer:
    newest = records[0]
    told = next((each for each in records if each.luns or each.policy_digest), None)
    if told is None:
        return Peer(newest.holder.node, newest.live)
    published = disk_facts.read(told.luns)
    state = node_state.read(published.state, published.luns | published.former)
    return (partial(_Moved, bars=disk_facts.MOVED in told.luns) if disk_facts.LEFT in told.luns else Peer)(
        newest.holder.node,
        newest.live,
        published.version or disk_facts.FIRST_VERSION,
        told.policy_digest,
        published.luns | published.former,
        state if state is not None and state.boot_id == newest.holder.boot_id else None,
        frozenset(use.resource for use in published.uses if use.system),
        published.unleased is not None,
        bool(disk_facts.too_old_version(told.luns)),
    )


def listed_by(records: Iterable[NodeRecord]) -> frozenset[ResourceId]:
    """Find the parts that these nodes guard otherwise than their LUNs, and the disks that their systems live on."""
    states = (entry for record in records for entry in record.luns if entry.startswith(disk_facts.STATE))
    return frozenset(each for state in states for each in node_state.differing(state.removeprefix(disk_facts.STATE)))


def around(me: Peer, others: Iterable[Peer]) -> Iterator[Finding]:
    """Yield the findings of one node about the others, and about its own writes to their disks."""
    mine = _Guarded([me])
    exposed: dict[str, list[str]] = {}  # by this node; disk -> the nodes that guard it
    loose = _loose(me)
    for peer in others:
        yield from _about(peer, mine)
        theirs = peer.guards if peer.live else {}  # a silent node may come back with another policy
        for lun in loose.keys() & theirs.keys():
            for disk in _unasked(lun, me, loose[lun], theirs[lun], peer.policy_digest, peer.heeds_uses):
                exposed.setdefault(disk, []).append(peer.node)
    if exposed:
        disks = sorted(exposed)
        nodes = sorted({node for each in exposed.values() for node in each})
        said = f"{me.node} can write unasked to {some(disks)}, which {some(nodes)} {_verb(nodes)}: {_why(me, disks)}"
        yield finding("unguarded-here", me.node, said, disks=disks)


def without_agent(others: Iterable[Peer], agents: Collection[str]) -> Iterator[Finding]:
    """Yield a finding for each node that none of these fence agents can switch off. No agent at all is a choice."""
    for peer in others if agents else ():
        if peer.node not in agents and not (isinstance(peer, _Moved) or peer.is_removed):
            said = f"{peer.node} has no fence agent here, so nothing switches it off if it fails"
            table = peer.node if re.fullmatch(r"[\w-]+", peer.node, re.ASCII) else json.dumps(peer.node)
            remedy = f"add [fencing.{table}] to enforcer.toml, then: systemctl restart enforcerd"
            remedy += f"; or, if its host name has changed by mistake, set [node] name on {peer.node}"
            yield finding("peer-without-agent", peer.node, said, remedy)


def among(nodes: Collection[Peer]) -> Iterator[Finding]:
    """Yield the findings about each node, as any of the others has them."""
    guarded = _Guarded(node for node in nodes if node.live)
    for peer in nodes:
        yield from _about(peer, guarded)


class _Guarded:
    """The LUNs on which some nodes enforce. Nodes that guard a LUN alike are compared only once."""

    def __init__(self, nodes: Iterable[Peer]) -> None:
        self._ways: dict[str, dict[tuple[LunGuard, str, bool], list[str]]] = {}  # by LUN, and by the way of guarding
        for node in nodes:
            for lun, guard in node.guards.items():
                if not _all_parts(guard) <= set(_UNASKED):
                    self._ways.setdefault(lun, {}).setdefault((guard, node.policy_digest, node.heeds_uses), []).append(
                        node.node
                    )

    def written_by(self, peer: Peer) -> list[str]:
        """List the disks that a node can write to unasked."""
        found = {
            disk
            for lun, loose in _loose(peer).items()
            for way in self._ways.get(lun, ())
            for disk in _unasked(lun, peer, loose, *way)
        }
        return sorted(found)

    def seen_by(self, peer: Peer) -> list[str]:
        """List the LUNs that a node may see, and that another one guards."""
        # A detached node does not tell of the LUNs that it gets later.
        seen = self._ways.keys() if peer.luns is None or peer.is_detached else self._ways.keys() & peer.luns
        return sorted(lun for lun in seen if any(nodes != [peer.node] for nodes in self._ways[lun].values()))


def _about(peer: Peer, guarded: _Guarded) -> Iterator[Finding]:
    node = peer.node
    if isinstance(peer, _Moved):
        if disks := guarded.seen_by(peer):
            said = f"{node} has moved to another lease store, and may use {some(disks)} there"
            said += "; no new lease is granted here for that" * peer.bars
            yield finding("peer-moved", node, said, to_follow(node), disks)
        return
    too_old = guarded.seen_by(peer) if peer.live and peer.is_too_old else []
    if too_old:
        said = f"{node} runs version {peer.version}, so no new lease is granted for {some(too_old)}"
        yield finding("peer-too-old", node, said, disks=too_old)
    if disks := guarded.written_by(peer):
        said = f"{node} can write unasked to {some(disks)}: {_why(peer, disks)}"
        said += "" if peer.live or peer.is_removed else ". It has no session now"
        yield finding("peer-unguarded", node, said, _to_guard(peer, disks), disks)
    named = {*disks, *too_old}
    if named and peer.is_detached:
        return
    if (doubt := doubt_about(peer)) and (disks := [lun for lun in guarded.seen_by(peer) if lun not in named]):
        said = f"{node} {doubt}, and may write unasked to {some(disks)}"
        if peer.live:
            remedy = _DAMAGED if peer.damaged else to_return(peer) if peer.is_detached else ""
            yield finding("peer-unknown", node, said, remedy, disks)
        elif peer.has_just_shut_down and not peer.is_detached:
            yield finding(
                "peer-shut-down", node, f"{node} has shut down cleanly, less than 15 minutes ago", disks=disks
            )
        else:
            yield finding("peer-silent", node, said, to_return(peer), disks)


def doubt_about(peer: Peer) -> str:
    """Say why the state of a node may not be true now, or return ""."""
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
    return "has a gate that ends with its daemon" if peer.state.gate is Gate.UNPINNED else ""


def to_return(peer: Peer) -> str:
    """Give the remedy for a node that is silent, detached, or without the package."""
    retire = f"here: enforcer node retire {quote(peer.node)}"
    if peer.is_removed:
        wait = " and wait until it is silent" if peer.live else ""
        return f"install it there again; or take the shared disks from {peer.node}{wait}, then {retire}"
    if peer.live:
        return UPGRADE_FIRST if peer.is_too_old else f"on {peer.node}: enforcer on"
    if peer.has_just_shut_down:
        return f"wait for {peer.node}, or start it"
    return f"start enforcerd there; or, if it has left these disks for good, {retire}"


def _to_guard(peer: Peer, disks: Iterable[str]) -> str:
    assert peer.state is not None
    if peer.is_detached or not peer.live:
        return to_return(peer)
    if peer.state.mode != "enforce":
        return f"on that node: {CODES['daemon-audit'].remedy}"
    if _guards_of(peer.state, disks) == {Guard.AUDIT}:
        return "on that node: enforcer policy promote --all"
    return "give that node the same rules, then on it: enforcer policy reload"


def _guards_of(state: NodeState, disks: Iterable[str]) -> set[Guard]:
    return {state.guards[each.lun].of(each.path) for each in map(ResourceId.parse, disks)}


def _all_parts(guard: LunGuard) -> set[Guard]:
    return {guard.whole, *(each for _, each in guard.parts)}


def _loose(peer: Peer) -> dict[str, LunGuard]:
    """Pick the LUNs that a node does not wholly guard."""
    return {lun: each for lun, each in peer.guards.items() if each.parts or each.whole is not Guard.ENFORCE}


def _unasked(lun: str, node: Peer, writer: LunGuard, guard: LunGuard, policy: str, heeds: bool) -> Iterator[str]:
    """Yield the largest parts of a LUN that ``node`` does not guard, although a node with this policy does.

    No node can guard its own system. That is safe if the other one ``heeds`` it.
    """
    same_policy = policy == node.policy_digest and not node.is_detached
    if same_policy and writer.whole in _UNLISTED.get(guard.whole, ()):
        return  # they only differ in how many of their parts they list
    paths = {path for path, _ in guard.parts}
    if not node.is_detached and writer.whole not in _UNLISTED:
        paths &= {path for path, _ in writer.parts}
    found: list[tuple[str, ...]] = []
    for path in sorted({(), *paths}):
        if heeds and not node.is_detached and any(map(ResourceId(lun, path).meets, node.system)):
            continue
        is_open = writer.of(path) in _UNASKED or (writer.whole in _UNLISTED and not same_policy)
        if is_open and guard.of(path) not in _UNASKED and not any(path[: len(x)] == x for x in found):
            found.append(path)
            yield str(ResourceId(lun, path))


def _why(peer: Peer, disks: Iterable[str]) -> str:
    assert peer.state is not None
    if peer.is_detached:
        return "it has removed mount-enforcer" if peer.is_removed else "its gate is detached"
    if peer.state.mode != "enforce":
        return "its daemon only records (enforcer=audit, --audit-only)"
    guards = _guards_of(peer.state, disks)
    words = {
        Guard.AUDIT: "its policy only records (mode audit)",
        Guard.OFF: "no rule guards it there, or its rule is off",
        Guard.PARTS: "its policy guards only some parts",
        Guard.MIXED: "its policy leaves some parts out",
    }
    return "; ".join(said for guard, said in words.items() if guard in guards)


def _verb(nodes: Sequence[str]) -> str:
    return "guards" if len(nodes) == 1 else "guard"


def guard_counts(peer: Peer) -> dict[str, int] | None:
    """Count the LUNs on which a node enforces, and those on which it only records. None if that is not known."""
    if peer.state is None:
        return None
    guards = [_all_parts(each) for each in peer.guards.values()]
    enforced = sum(not each <= set(_UNASKED) for each in guards)
    return {"enforce": enforced, "audit": sum(Guard.AUDIT in each and each <= set(_UNASKED) for each in guards)}
