# SPDX-License-Identifier: GPL-2.0-or-later
"""Groups the nodes that see a LUN by their *guard mode* on it (``stances`` in the records). No I/O.

One node of each guard mode is enough to decide whether a LUN is protected. There are few modes, whatever the number of
nodes: the letters of ``GuardLevel``, and the words below. A node that guards parts of a LUN adds its policy to the
letter.

These fields of a NodeDisk count only while it has a state, because an older version keeps them without reading them:

=======  ===============================================================================================================
stances  all of its guard modes, and ``silent`` while it misses a node; each is a label too
knows    for each guard mode, the LUNs on which it knows another node with it: a hexadecimal mask over the sorted names
misses   the nodes that it watches, and that have fallen silent
=======  ===============================================================================================================

A node without a state, such as one of 0.3.0, names in ``shared`` the LUNs that it knows any other node to see. It
notifies each node that lacks a LUN there. So a node with a state names only those on which it knows a node without one.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from enforcer.model import node_state
from enforcer.model.disks import disk_facts
from enforcer.model.disks.resource import ResourceId
from enforcer.model.node_state import GateState, GuardLevel, NodeState
from enforcer.stores.kubernetes.connection.api import Json
from enforcer.stores.kubernetes.objects import texts
from enforcer.stores.kubernetes.records import NodeDisk

UNKNOWN = "unknown"  # it has no state
SILENT = "silent"  # it has no session, or its state is of an earlier boot
DEPARTED = "departed"  # it is silent, and its Node was deleted
DETACHED = "detached"
_NOT_READY = "not-ready"  # beside its guard: it could not take the LUN over, so its holder must know of one such node
_NO_DISK = "none"  # the name is a former one
_OPEN = "open"  # it lists parts, and enforces on none
_UNGUARDED = (UNKNOWN, DETACHED, _NOT_READY, _NO_DISK, GuardLevel.OFF, GuardLevel.AUDIT)

LunGuardMode = tuple[str, str]  # a LUN, and a guard mode on it


@dataclass(frozen=True, slots=True)
class Sharer:
    """One node's record, as its guard modes and those that it knows of other nodes."""

    record: NodeDisk
    has_state: bool
    takes: frozenset[LunGuardMode]
    knows: frozenset[LunGuardMode]
    misses: tuple[str, ...] = ()

    @classmethod
    def read(cls, record: NodeDisk) -> Sharer:
        """Decode a record.

        No grant depends on these fields, so a damaged one only makes its node seem to know less.
        """
        state = state_in(record.entries, record.holder.boot_id)
        modes = _modes_of(state, record.sees, record.policy)
        knows = {(lun, UNKNOWN) for lun in record.shared}
        misses: tuple[str, ...] = ()
        with suppress(TypeError, ValueError, AttributeError):
            if state is not None:
                names = sorted(record.sees)
                for mode, mask in record.stored.spec.get("knows", {}).items():
                    bits = reversed(f"{int(mask, 16):b}")
                    knows |= {(lun, mode) for lun, bit in zip(names, bits, strict=False) if bit == "1"}
                misses = texts(record.stored.spec.get("misses", []))
        return cls(record, state is not None, modes, frozenset(knows), misses)

    @property
    def guarding_modes(self) -> frozenset[LunGuardMode]:
        """The guard modes with which it guards something."""
        return frozenset(each for each in self.takes if each[1] not in _UNGUARDED and not each[1].endswith(_OPEN))

    def announces(self, news: LunGuardMode) -> bool:
        """Return True if a node that reads this record learns the news."""
        return news in self.takes or (news[1] == SILENT and bool(self.misses) and news in self.knows)

    def lacks(self, news: frozenset[LunGuardMode]) -> set[LunGuardMode]:
        """Select the guard modes on its LUNs that it does not know yet.

        A node without a state learns of none.
        """
        return {each for each in news - self.knows if each[0] in self.record.sees} if self.has_state else set()

    def considers_unshared(self, luns: frozenset[str]) -> bool:
        """Return True if it sees one of these LUNs, and knows no other node that does."""
        return not (luns & self.record.sees) <= luns_of(self.knows)


def state_in(entries: Sequence[str], boot_id: str) -> NodeState | None:
    """Read the state among a node's entries, if it is of this boot."""
    published = disk_facts.read(entries)
    state = node_state.read(published.state, published.luns | published.former)
    return state if state is not None and state.boot_id == boot_id else None


def luns_of(modes: Collection[LunGuardMode]) -> frozenset[str]:
    return frozenset(lun for lun, _ in modes)


def encode_fields(me: Sharer, knows: Collection[LunGuardMode], misses: Collection[str]) -> Json:
    """Encode this node's fields. They fit only the LUNs that ``me`` sees."""
    if not me.has_state:
        return {"shared": sorted(luns_of(knows) & me.record.sees), "stances": None, "knows": None, "misses": None}
    places = {lun: place for place, lun in enumerate(sorted(me.record.sees))}
    masks: dict[str, int] = {}
    for lun, mode in knows:
        if lun in places and mode != UNKNOWN:
            masks[mode] = masks.get(mode, 0) | 1 << places[lun]
    return {
        "shared": sorted(lun for lun, mode in knows if lun in places and mode == UNKNOWN),
        "stances": sorted({mode for _, mode in me.takes} | ({SILENT} if misses else set())),
        "knows": {mode: f"{mask:x}" for mode, mask in masks.items()},
        "misses": sorted(misses),
    }


def _modes_of(state: NodeState | None, luns: Collection[str], policy: str) -> frozenset[LunGuardMode]:
    if state is None:
        return frozenset((lun, UNKNOWN) for lun in luns)
    not_ready = {ResourceId.parse(each.resource).lun for each in state.obstacles}.intersection(luns)
    guards = ((lun, _mode_of(state.gate, state.guards, lun, policy)) for lun in luns)
    return frozenset((*guards, *((lun, _NOT_READY) for lun in not_ready)))


def _mode_of(gate: GateState, guards: Mapping[str, node_state.LunGuard], lun: str, policy: str) -> str:
    if (guard := guards.get(lun)) is None:
        return _NO_DISK
    if gate is GateState.OFF:
        return DETACHED
    if guard.parts or guard.whole in (GuardLevel.MIXED, GuardLevel.PARTS):
        is_open = {guard.whole, *(each for _, each in guard.parts)} <= {GuardLevel.OFF, GuardLevel.AUDIT}
        return f"{guard.whole}-{policy[:8]}-{_OPEN if is_open else gate}"  # enforcer=audit leaves the policy the same
    return (
        f"{guard.whole}-{gate}"
        if guard.whole is GuardLevel.ENFORCE and gate is GateState.UNPINNED
        else guard.whole.value
    )
