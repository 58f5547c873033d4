# SPDX-License-Identifier: GPL-2.0-or-later
"""The specs of the manifest's kinds: the format that all nodes of a cluster share. No I/O.

=============  ========================================================================================================
kind           spec; each also has ``v`` and ``nonce``, and an empty field is left out
=============  ========================================================================================================
DiskLease      disk; holders: node -> leases (path, boot, session, mode, token, since, facts, extents?, handover?);
               clean: see ``clean_releases.py``; shown: the columns of kubectl
NodeSession    node; its keeper writes boot, session, after, ttl, beat, renewed, sawTaint, machine (boot -> UUID);
               other nodes write fenced (boot -> by, at), untainted (beat, renewed), unheard, retired, names
NodeDisk       node; boot, session, luns, policy: what it publishes; shared, tells: see ``nodes/neighbours.py``;
               stances, knows, misses: see ``guard_modes.py``;
               uses: see ``stores/conflict_board.py``; copies: disk -> its leases; report: stop, boot, highest, knows;
               asks: node -> id -> resources, and answers: id -> text: see ``questions.py``
StoreState     name; stop: the id of the last stop; stopped: its reason, until the rebuild; base: of tokens
=============  ========================================================================================================

Every reader raises StoreUnavailable for a record that it does not understand.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from operator import attrgetter
from typing import Any

from enforcer.model.disks import disk_facts
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import CLAIM, POD, Holder, Lease
from enforcer.stores import terms
from enforcer.stores.conflict_board import DoubleUse
from enforcer.stores.decode_cache import DecodeCache
from enforcer.stores.kubernetes import clean_releases
from enforcer.stores.kubernetes.connection.api import Json
from enforcer.stores.kubernetes.objects import StoredObject, decoding, number, text, texts

MAX_SHOWN = 3
_CONTENT = attrgetter("holder.session", *(x.name for x in fields(Lease) if x.name not in ("resource", "holder")))
_TOKEN = attrgetter("token")
#: Tells leases apart as :func:`lease_identity` does, without a call of Python code.
identity_key = attrgetter("resource.lun", "resource.path", "holder.node", "holder.boot_id")


def write_lease(lease: Lease) -> Json:
    """Encode the record of a lease, without its disk and its node."""
    return {
        "path": list(lease.resource.path),
        "boot": lease.holder.boot_id,
        "session": lease.holder.session,
        "mode": lease.mode.value,
        "token": lease.token,
        "since": lease.since,
        "facts": dict(lease.facts),
        **terms.encode_terms(lease),
    }


def _read_lease(lun: str, node: str, record: Json) -> Lease:
    holder = Holder(node, text(record["boot"]), text(record["session"]))
    facts = {name: text(fact) for name, fact in record["facts"].items()}
    resource, token = ResourceId(lun, texts(record["path"])), number(record["token"])
    return terms.decode_terms(
        Lease(resource, Mode(record["mode"]), holder, token, text(record["since"]), facts=facts), record
    )


def _records(value: object) -> list[Json]:
    if not isinstance(value, list):
        raise TypeError("a list is expected")
    return value


def _listed(lists: Any) -> list[tuple[str, Json]]:
    """List the records in a mapping of lists, each with its key."""
    if [each for each in lists.values() if not isinstance(each, list)]:
        raise TypeError("a list is expected")
    return [(key, record) for key, records in lists.items() for record in records]


def lease_identity(lease: Lease) -> tuple[ResourceId, str, str]:
    """Return what identifies a lease: its resource, node and boot."""
    return lease.resource, lease.holder.node, lease.holder.boot_id


def oldest_leases(leases: Iterable[Lease]) -> list[Lease]:
    """Keep the oldest lease for each resource and boot.

    A node has two while it writes a set, and uses only the older one.
    """
    found: dict[object, Lease] = {}
    for lease in sorted(leases, key=_TOKEN):
        found.setdefault(identity_key(lease), lease)
    return list(found.values())


@dataclass(frozen=True, slots=True)
class DiskLease:
    """All leases on one LUN, the lowest token first."""

    stored: StoredObject
    leases: tuple[Lease, ...]
    _known: DecodeCache[Lease] = field(default_factory=DecodeCache, compare=False, repr=False)
    known_clean_releases: clean_releases.CleanReleaseCache | None = field(default=None, compare=False, repr=False)

    @classmethod
    def read(cls, stored: StoredObject, before: DiskLease | None = None) -> DiskLease:
        """Decode it. An earlier read only saves work."""
        before = before or cls(stored, ())
        with decoding(stored.kind, stored.metadata["name"]):
            records = [(stored.of, node, each) for node, each in _listed(stored.spec.get("holders", {}))]
            known = before._known.decode_next(_read_lease, records)
        leases = tuple(sorted(known.values, key=_TOKEN))
        return cls(stored, leases, known, clean_releases.decode_field(stored.spec, before.known_clean_releases))

    def with_fields(self, fields: Json) -> DiskLease:
        """Return it with other fields beside the leases, for the next write."""
        return replace(self, stored=replace(self.stored, spec=self.stored.spec | fields))

    def spec_with(self, leases: Collection[Lease]) -> Json:
        """Build the spec for these leases.

        A record that stays is written as it was read, with keys that we do not know.
        """
        holders: dict[str, list[Json]] = {}
        for lease, record in zip(leases, self._known.records(leases), strict=True):
            holders.setdefault(lease.holder.node, []).append(record or self._record_of(lease))
        columns = {key: _column({lease.facts.get(key, "") for lease in leases}) for key in (POD, CLAIM)}
        columns |= {"node": _column(holders), "mode": _column({str(lease.mode) for lease in leases})}
        columns |= {"since": min({lease.since for lease in leases}, default="")}
        shown = {key: column for key, column in columns.items() if column} or {"mode": "free"}
        # A reader that was there already changes nothing, so a fellow reader can release its record.
        tokens = {lease.token for lease in self.leases}
        touching = [lease for lease in leases if lease.mode is not Mode.PR or lease.token not in tokens]
        return {
            "holders": holders,
            "shown": shown,
            **clean_releases.without_touched(self.stored.spec, touching, self.known_clean_releases),
        }

    def _record_of(self, lease: Lease) -> Json:
        node = lease.holder.node
        same = (each for each in self.stored.spec.get("holders", {}).get(node, ()) if each["token"] == lease.token)
        return next((each for each in same if _read_lease(self.stored.of, node, each) == lease), write_lease(lease))


def _column(values: Iterable[str]) -> str:
    found = sorted(set(values) - {""})
    return ",".join(found[:MAX_SHOWN]) + (f" and {len(found) - MAX_SHOWN} more" if found[MAX_SHOWN:] else "")


@dataclass(frozen=True, slots=True)
class NodeSession:
    """The renewals of one node's last boot, and the facts about its boots."""

    stored: StoredObject
    holder: Holder  # without a boot id if the node has never renewed
    beat: int
    renewed: str
    ttl_s: int
    saw_taint: bool  # at its last renewal, and nobody has seen the Node without the taint since
    fenced: Mapping[str, str]  # boot id -> when it was recorded
    unheard: str  # the id of the stop after which it has not reported
    retired: bool
    _system_uuid: str = ""

    @classmethod
    def read(cls, stored: StoredObject) -> NodeSession:
        get = stored.spec.get
        with decoding(stored.kind, stored.metadata["name"]):
            return cls(
                stored,
                Holder(stored.of, text(get("boot", "")), text(get("session", "")), texts(get("after", []))),
                number(get("beat", 0)),
                text(get("renewed", "")),
                number(get("ttl", 0)),
                bool(get("sawTaint")) and get("untainted") != last_renewal(stored),
                {boot: text(fact["at"]) for boot, fact in get("fenced", {}).items()},
                text(get("unheard", "")),
                bool(get("retired")),
                text(get("machine", {}).get(get("boot", ""), "")),
            )


def last_renewal(session: StoredObject) -> Json:
    """Identify a session's last renewal.

    A field with this value is void after the next one, also of an older keeper.
    """
    return {key: session.spec.get(key) for key in ("beat", "renewed") if key in session.spec}


def system_uuid(session: NodeSession) -> str:
    """Return the UUID of the machine of its last boot; "" if that is unknown."""
    return session._system_uuid


@dataclass(frozen=True, slots=True)
class NodeReport:
    """A node's statement that its leases match its uses, after this stop of the store."""

    stop: str
    boot_id: str
    highest: int  # token
    knows: tuple[str, ...]  # the nodes that the reporter remembers


@dataclass(frozen=True, slots=True)
class NodeDisk:
    """All that one node writes about itself, except its renewals."""

    stored: StoredObject
    holder: Holder
    entries: tuple[str, ...]  # as it has published them (model/disks/disk_facts.py)
    policy: str
    sees: frozenset[str]
    shared: frozenset[str]
    tells: frozenset[str]
    uses: tuple[DoubleUse, ...]
    copies: Mapping[str, tuple[Lease, ...]]  # by LUN
    report: NodeReport
    _known: DecodeCache[Lease] = field(default_factory=DecodeCache, compare=False, repr=False)

    @classmethod
    def read(cls, stored: StoredObject, before: NodeDisk | None = None) -> NodeDisk:
        """Decode it. An earlier read only saves work."""
        get, node = stored.spec.get, stored.of
        with decoding(stored.kind, stored.metadata["name"]):
            same = before if before and get("luns", []) == list(before.entries) else None
            entries = same.entries if same else texts(get("luns", []))
            records = [(lun, node, each) for lun, each in _listed(get("copies", {}))]
            known = (before._known if before else DecodeCache()).decode_next(_read_lease, records)
            copies: dict[str, list[Lease]] = {lun: [] for lun in get("copies", {})}
            for lease in known.values:
                copies[lease.resource.lun].append(lease)
            report = get("report", {})
            knows = texts(report.get("knows", []))
            return cls(
                stored,
                Holder(node, text(get("boot", "")), text(get("session", ""))),
                entries,
                text(get("policy", "")),
                same.sees if same else luns_in(entries),
                frozenset(texts(get("shared", []))),
                frozenset(texts(get("tells", []))),
                tuple(_read_use(node, use) for use in _records(get("uses", []))),
                {lun: tuple(leases) for lun, leases in copies.items()},
                NodeReport(
                    text(report.get("stop", "")), text(report.get("boot", "")), number(report.get("highest", 0)), knows
                ),
                known,
            )

    def with_copies(self, leases: Collection[Lease]) -> Json:
        """Return the field for these copies."""
        # Most come from a DiskLease, and are equal to a copy whose record is at hand.
        known = {identity_key(each): each for each in self._known.values}
        leases = [same if (same := known.get(identity_key(x))) and _CONTENT(same) == _CONTENT(x) else x for x in leases]
        copies: dict[str, list[Json]] = {}
        for lease, record in zip(leases, self._known.encoded(write_lease, leases), strict=True):
            copies.setdefault(lease.resource.lun, []).append(record)
        return {"copies": copies}

    def copies_on(self, lun: str, state: StoreState) -> tuple[Lease, ...]:
        """Return its copies for one LUN. Those of a node that has not reported to a rebuild are void."""
        return self.copies.get(lun, ()) if state.stop in ("", self.report.stop) else ()


def luns_in(entries: Collection[str]) -> frozenset[str]:
    """Return all names by which a node that has published these entries knows its LUNs."""
    published = disk_facts.read(entries)
    return published.luns | published.former


def write_use(use: DoubleUse) -> Json:
    """Encode the record of a use without a lease."""
    return {"boot": use.boot_id, "resource": str(use.resource), "says": use.says, "holders": list(use.holders)}


def _read_use(node: str, use: Json) -> DoubleUse:
    resource = ResourceId.parse(text(use["resource"]))
    return DoubleUse(node, text(use["boot"]), resource, text(use["says"]), texts(use["holders"]))


@dataclass(frozen=True, slots=True)
class StoreState:
    """The last stop of the store. All is empty if there never was one."""

    stop: str = ""
    stopped: str = ""
    base: int = 0

    @classmethod
    def read(cls, stored: StoredObject | None) -> StoreState:
        if stored is None:
            return cls()
        get = stored.spec.get
        with decoding(stored.kind, stored.of):
            return cls(text(get("stop", "")), text(get("stopped", "")), number(get("base", 0)))
