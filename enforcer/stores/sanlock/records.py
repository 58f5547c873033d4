# SPDX-License-Identifier: GPL-2.0-or-later
"""All records of a sanlock cluster, as one value and as the JSON document that lies on the shared disk.

One step of a node reads the whole, judges, and writes the whole or nothing; so a set is all or nothing by itself. A
document of another version, or one that does not fit, is StoreUnavailable as a whole: to skip a record would be to
take a resource from a holder that we do not understand. Only what a node has published may be unreadable by itself.

An older version drops unknown keys when it writes, but keeps every entry of ``last_grants``. So the rosters are written
there, under names that no LUN can have.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any

from enforcer.model import clean_release
from enforcer.model.clean_release import CleanRelease
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Guarantee, Holder, Lease
from enforcer.model.reservations.roster import RosterMember
from enforcer.stores import rosters, terms
from enforcer.stores.decode_cache import DecodeCache
from enforcer.util.errors import StoreUnavailable

VERSION = 1
MAX_CLEAN_RELEASES = 300  # they share a megabyte with the leases
_ROSTER = "roster/"
_ORDER = attrgetter("resource.lun", "resource.path", "holder.node")


@dataclass(frozen=True, slots=True)
class NodeEntry:
    """One node in its latest boot, and by which host id of the lock space its renewals are seen."""

    holder: Holder
    host_id: int
    policy: str = ""
    luns: tuple[str, ...] = ()
    unread: Mapping[str, object] | None = field(default=None, repr=False)  # malformed policy and luns, to write back


@dataclass(frozen=True, slots=True)
class _DecodedRecords:
    """The records of the document that was read."""

    leases: DecodeCache[Lease] = field(default_factory=DecodeCache)
    cleans: DecodeCache[Any] = field(default_factory=DecodeCache)  # CleanRelease, or None for a damaged one
    rosters: DecodeCache[tuple[RosterMember, ...]] = field(default_factory=DecodeCache)


@dataclass(frozen=True, slots=True)
class SanlockRecords:
    """All records that the nodes of one cluster share."""

    leases: tuple[Lease, ...] = ()
    nodes: Mapping[str, NodeEntry] = field(default_factory=dict)
    last_grants: Mapping[str, tuple[str, int]] = field(default_factory=dict)  # LUN -> node and token of the last grant
    fenced: Mapping[tuple[str, str], tuple[str, str]] = field(default_factory=dict)  # (node, boot id) -> by whom, when
    # The oldest first. An older version drops them whenever it writes, so none outlives its grants.
    clean_releases: tuple[CleanRelease, ...] = ()
    rosters: Mapping[str, tuple[RosterMember, ...]] = field(default_factory=dict)  # by LUN; none is empty
    _decoded: _DecodedRecords = field(default_factory=_DecodedRecords, compare=False, repr=False)

    def dump(self) -> bytes:
        """Encode the records as the JSON document."""
        leases = self._decoded.leases.encoded(_encode_lease, sorted(self.leases, key=_ORDER))
        nodes = [
            {
                "holder": _encode_holder(entry.holder),
                "host_id": entry.host_id,
                "policy": entry.policy,
                "luns": list(entry.luns),
                **(entry.unread or {}),
            }
            for _, entry in sorted(self.nodes.items())
        ]
        last_grants = {lun: list(grant) for lun, grant in self.last_grants.items()}
        texts = self._decoded.rosters.encoded(
            lambda members: json.dumps(rosters.encode_members(members)), self.rosters.values()
        )
        last_grants |= {_ROSTER + lun: [text, 0] for lun, text in zip(self.rosters, texts, strict=True)}
        fenced = [[*boot, *fact] for boot, fact in sorted(self.fenced.items())]
        body = {"v": VERSION, "leases": leases, "nodes": nodes, "turns": last_grants, "fenced": fenced}
        if self.clean_releases:
            body["cleans"] = self._decoded.cleans.encoded(
                CleanRelease.as_json, self.clean_releases[-MAX_CLEAN_RELEASES:]
            )
        return json.dumps(body, separators=(",", ":"), sort_keys=True).encode("ascii")


def load(document: bytes, before: SanlockRecords | None = None) -> SanlockRecords:
    """Decode the document.

    Raises StoreUnavailable for one that this version did not write. An earlier read only saves work.
    """
    known = before._decoded if before else _DecodedRecords()
    try:
        body: dict[str, Any] = json.loads(document)
        if body["v"] != VERSION:
            raise ValueError(f"version {body['v']}")
        entries = [_read_node_entry(raw) for raw in body["nodes"]]
        last_grants = {str(lun): (str(node), int(token)) for lun, (node, token) in body["turns"].items()}
        hidden = {name: text for name, (text, _) in last_grants.items() if name.startswith(_ROSTER)}
        read = _DecodedRecords(
            known.leases.decode_next(lambda raw: terms.terms_from_facts(_read_lease(raw)), zip(body["leases"])),
            known.cleans.decode_next(clean_release.read, zip(body.get("cleans", ()))),
            known.rosters.decode_next(lambda text: rosters.decode_members(json.loads(text)), zip(hidden.values())),
        )
        return SanlockRecords(
            tuple(read.leases.values),
            {entry.holder.node: entry for entry in entries},
            {lun: grant for lun, grant in last_grants.items() if lun not in hidden},
            {(str(node), str(boot)): (str(by), str(at)) for node, boot, by, at in body["fenced"]},
            tuple(filter(None, read.cleans.values)),
            {name.removeprefix(_ROSTER): members for name, members in zip(hidden, read.rosters.values, strict=True)},
            read,
        )
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError) as error:
        what = f"the records on the shared disk cannot be read: {type(error).__name__}: {error}"
        raise StoreUnavailable(what, hint="were they written by another version of enforcer?") from None


def _encode_holder(holder: Holder) -> list[str]:
    return [holder.node, holder.boot_id, holder.session]


def _read_holder(raw: Any) -> Holder:
    node, boot_id, session = raw
    return Holder(str(node), str(boot_id), str(session), after=())  # a node removes the leases that it has proof for


def _encode_lease(lease: Lease) -> dict[str, object]:
    return {
        "resource": str(lease.resource),
        "mode": lease.mode.value,
        "holder": _encode_holder(lease.holder),
        "token": lease.token,
        "since": lease.since,
        "guarantee": lease.guarantee.value,
        "facts": terms.facts_with_terms(lease),
    }


def _read_lease(raw: Any) -> Lease:
    return Lease(
        ResourceId.parse(raw["resource"]),
        Mode(raw["mode"]),
        _read_holder(raw["holder"]),
        int(raw["token"]),
        str(raw["since"]),
        Guarantee(raw["guarantee"]),
        {str(name): str(fact) for name, fact in raw["facts"].items()},
    )


def _read_node_entry(raw: Any) -> NodeEntry:
    holder = _read_holder(raw["holder"])
    policy, luns = raw.get("policy"), raw.get("luns")
    if isinstance(policy, str) and isinstance(luns, list) and {*map(type, luns)} <= {str}:
        return NodeEntry(holder, int(raw["host_id"]), policy, tuple(luns))
    return NodeEntry(holder, int(raw["host_id"]), unread={"policy": policy, "luns": luns})
