# SPDX-License-Identifier: GPL-2.0-or-later
"""Compare the state of one device in all layers, and describe the disagreements. No I/O.

No layer is right by itself. The store knows who asked it, the kernel's table what was written to it, /proc what is
mounted in some namespace, and the disk who wrote on it last. To find the cause of a refusal or a double use, one needs
them side by side. So each message names both layers and the state in each. Nothing is decided here.

The disk has host names, and the store has node names. They are matched by what this node knows of itself, and by the
fact ``host`` that a lease has where the two differ. A key of a reservation is identified by the token that it carries,
or by the initiator that registered it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from enforcer.cluster.view import Quorum
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import HOST, HeldLease, Lease, Liveness
from enforcer.util.plural import counted

OWNERSHIP = "lvm-system-id"  # says whose it is, not that it is used


@dataclass(frozen=True, slots=True)
class ObservedMark:
    """One mark on the disk. ``moves``: None if it was not watched, or is of a kind that never moves."""

    layer: str
    owner: str | None
    description: str
    moves: bool | None = None


@dataclass(frozen=True, slots=True)
class ReservationState:
    """The SCSI reservation in force. ``key`` is 0 for types that all registrants hold; ``ours``: we may write."""

    key: int
    kind: str
    holders: tuple[str, ...] = ()  # initiators
    ours: bool | None = False  # None: this node cannot tell


@dataclass(frozen=True, slots=True)
class LayerStates:
    """The state of one device of this node in each layer. ``None`` is a layer that did not answer."""

    name: str
    node: str  # this one
    resources: tuple[ResourceId, ...] = ()
    enforced: bool = True  # guarded, by a rule that refuses
    stored: tuple[HeldLease, ...] | None = ()  # every lease that meets the device's resources
    state: str = "free"  # of the kernel's table
    token: int = 0
    deadline_left_s: float | None = None  # None: leases hang on no session
    uses: int = 0
    found: str = ""  # in /proc and sysfs, one clause: "mounted at /srv"
    signs: tuple[ObservedMark, ...] = ()
    key: ReservationState | None = None
    quorum: Quorum = Quorum.NONE
    runs_on: tuple[str, ...] | None = None  # None: no cluster manager manages it
    own_names: frozenset[str] = field(default_factory=frozenset)  # of this node, in the words of marks
    reader: bool = False  # all its uses here are readers, which may have no lease
    waived: bool = False  # the guard lets it be opened although the deadline has passed

    def own_leases(self) -> tuple[Lease, ...]:
        return tuple(h.lease for h in self.stored or () if h.lease.holder.node == self.node and not h.namesake)

    def other_leases(self) -> tuple[HeldLease, ...]:
        return tuple(h for h in self.stored or () if h.lease.holder.node != self.node or h.namesake)

    def holders(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(h.lease.holder.node for h in self.stored or ()))


def compare(layers: LayerStates) -> tuple[str, ...]:
    """Return every disagreement about one device, the worst first."""
    if layers.stored is None:
        return ()  # said once for all of them: without the store there is nothing to hold the rest against
    return tuple(
        f"{layers.name}: {message}"
        for message in (
            *_check_use(layers),
            *_check_kernel(layers),
            *_check_marks(layers),
            *_check_reservation(layers),
            *_check_cluster_manager(layers),
        )
    )


def _describe_store(layers: LayerStates) -> str:
    if not layers.stored:
        return "the store says that nobody holds it"
    holders = [f"{h.lease.holder.node} (token {h.lease.token}, {h.liveness})" for h in layers.stored]
    return f"the store says that {' and '.join(holders)} holds it"


def _check_use(layers: LayerStates) -> Iterator[str]:
    """Report a use here without a lease of ours."""
    if not layers.enforced or layers.reader or layers.own_leases() or not (layers.uses > 0 or layers.found):
        return
    use = layers.found or f"counted {counted(layers.uses, 'time')} as in use by the kernel"
    loud = "IN USE ON TWO NODES: " if any(h.liveness is Liveness.LIVE for h in layers.other_leases()) else ""
    yield f"{loud}{use} here, and {_describe_store(layers)}"


def _check_kernel(layers: LayerStates) -> Iterator[str]:
    tokens = {lease.token for lease in layers.own_leases()}
    if layers.state == "live" and not tokens:
        yield f"the kernel's table says live under token {layers.token}, and {_describe_store(layers)}"
    elif layers.state == "live" and layers.token not in tokens:
        yield f"the kernel's table says token {layers.token}, and {_describe_store(layers)}"
    elif layers.state == "elsewhere" and tokens and not layers.other_leases():
        yield f"the kernel's table says that it is held elsewhere, and {_describe_store(layers)}"
    if layers.state == "live" and layers.deadline_left_s is not None and layers.deadline_left_s <= 0:
        passed = f"live in the kernel's table, but its deadline passed {-layers.deadline_left_s:.0f} s ago"
        yield f"{passed}: {'it is waived while this node writes there' if layers.waived else 'nothing new starts'}"


def _check_marks(layers: LayerStates) -> Iterator[str]:
    for mark in layers.signs:
        owner = _owner_node(mark.owner, layers)
        alive = ", and it is being written now" if mark.moves else ""
        if layers.stored:
            if owner is not None and owner not in layers.holders():
                yield f"{_describe_store(layers)}, and {mark.description}{alive}"
        elif mark.layer == OWNERSHIP:
            continue
        elif mark.moves:
            yield f"{_describe_store(layers)}, but {mark.description}{alive}"
        elif owner is not None and not (owner == layers.node and layers.found):
            yield (
                f"{_describe_store(layers)}, and {mark.description}; "
                "it is not changing, so it may be left over from a crash"
            )


def _check_reservation(layers: LayerStates) -> Iterator[str]:
    if layers.key is None or layers.key.ours is None:
        return
    held = ", ".join(layers.key.holders) or f"key {layers.key.key:#x}"
    description = f"the SCSI reservation ({layers.key.kind}) is held by {held}"
    by_token = next((h.lease.holder.node for h in layers.stored or () if h.lease.token == layers.key.key), None)
    if by_token is not None:
        return  # the key is the token: the very lease
    if layers.own_leases() and not layers.key.ours:
        yield f"{_describe_store(layers)}, and {description}: the storage would refuse our writes"
    elif layers.key.ours and layers.other_leases() and not layers.own_leases():
        yield f"{_describe_store(layers)}, and the SCSI reservation ({layers.key.kind}) is {layers.node}'s"
    elif not layers.stored and not layers.key.ours:
        yield f"{_describe_store(layers)}, and {description}"


def _check_cluster_manager(layers: LayerStates) -> Iterator[str]:
    if layers.quorum in (Quorum.LOST, Quorum.UNKNOWN) and layers.own_leases():
        what = "has no quorum here" if layers.quorum is Quorum.LOST else "does not say whether there is a quorum"
        yield f"{_describe_store(layers)}, and the cluster manager {what}"
    if layers.runs_on and layers.holders() and not set(layers.runs_on) & set(layers.holders()):
        yield f"{_describe_store(layers)}, and the cluster manager runs it on {', '.join(layers.runs_on)}"


def _owner_node(owner: str | None, layers: LayerStates) -> str | None:
    """The node that a mark means, or the name as it stands there."""
    if owner is None or owner in layers.own_names:
        return None if owner is None else layers.node
    return nodes_by_host(layers.stored or ()).get(owner, owner)


def nodes_by_host(stored: tuple[HeldLease, ...]) -> Mapping[str, str]:
    """Map host names to nodes, according to the leases."""
    return {h.lease.facts[HOST]: h.lease.holder.node for h in stored if HOST in h.lease.facts}
