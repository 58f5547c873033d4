# SPDX-License-Identifier: GPL-2.0-or-later
"""The keys and values in etcd: the format that all nodes of a cluster share.

========================================  =======  ==========================================================
key below ``/enforcer/CLUSTER/``          TTL      value (JSON)
========================================  =======  ==========================================================
``node/NODE``                             session  boot_id, session, started, after?: this node is live
``seen/NODE``                             session  boot_id, session, luns, policy: what it sees
``res/LUN/PATH/NODE``                     none     boot_id, session, mode, since, guarantee, facts, token?,
                                                   extents?, handover? (stores/terms.py)
``turn/LUN``                              none     node: who was granted something on it last
``turn-of-names``                         none     the same, for all names together
``fenced/NODE/BOOT_ID``                   none     by, at, promised: proven silent
``conflict/NODE``                         none     boot_id, session, uses: what it uses of others' (conflict_board.py)
``mount/NODE/ID``                         none     a guarded mount of it, for people (etcd/mount_board.py)
``clean/LUN/PATH``                        none     the state of its filesystem at its last release (clean_releases.py)
``roster/LUN``                            none     members: who has a key at the storage (etcd/rosters.py)
``join/NODE``                             none     boot_id, joined, asked?: question and answer (etcd/joining.py)
``count/BOOT_ID``                         none     node, count: a copy's disk is behind it (etcd/boot_counts.py)
``epoch``                                 none     base, id, stopped, clusters: after a restore (etcd/epochs.py)
``report/NODE``                           none     stop, boot_id, cluster, highest: it has reported (etcd/rebuild.py)
========================================  =======  ==========================================================

Names are percent-quoted, so a slash in a key is always a separator; PATH is one quoted component, empty for the whole
LUN, and ``res/LUN/`` is the subtree that a claim is checked against. Every value bears ``v``; a record of another
version, or one that cannot be read, is StoreUnavailable for a grant that meets it. To skip it would be to take a
resource from a holder that we do not understand.

**The token is the revision that wrote the record**, so the key's ``mod_revision`` gives it and no value has to. Only a
record that was taken over from an earlier session of the same boot was rewritten without a new grant: it names in
``token`` the lower revision whose grant it carries on. After a rebuild, a record names the ``base`` that is added to
its revision, or in ``carried`` its whole token. Older versions take the plain revision.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache
from sys import intern
from typing import NamedTuple
from urllib.parse import quote, unquote

from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Guarantee, Holder, Lease
from enforcer.model.lease_facts import MAX_FACT, trim_facts
from enforcer.stores import terms
from enforcer.stores.etcd.connection.api import KeyValue
from enforcer.util.errors import StoreUnavailable

VERSION = 1
BAR = "stopped-until-this-node-has-reported"
MAX_EARLIER_BOOTS = 8  # earlier boots in a node's record; its daemon removes the leases of all that it proves


class KeyLayout:
    """The keys of one cluster."""

    def __init__(self, cluster: str) -> None:
        self.cluster = cluster
        self.root = f"/enforcer/{_quote(cluster)}/"
        self.nodes = self.root + "node/"
        self.seen_records = self.root + "seen/"
        self.fences = self.root + "fenced/"
        self.resources = self.root + "res/"
        self.last_grants = self.root + "turn/"
        self.conflicts = self.root + "conflict/"
        self.mounts = self.root + "mount/"
        self.clean_releases = self.root + "clean/"
        self.rosters = self.root + "roster/"
        self.joins = self.root + "join/"
        self.reports = self.root + "report/"
        self.counts = self.root + "count/"
        self.last_name_grant = self.root + "turn-of-names"
        self.epoch = self.root + "epoch"

    def node(self, name: str) -> str:
        return self.nodes + _quote(name)

    def seen(self, name: str) -> str:
        return self.seen_records + _quote(name)

    def fence(self, name: str, boot_id: str) -> str:
        return f"{self.fences_of(name)}{_quote(boot_id)}"

    def fences_of(self, name: str) -> str:
        return f"{self.fences}{_quote(name)}/"

    def bar(self, name: str) -> str:
        """Return the key of an unreadable fencing fact, which exists until the node has reported.

        It is written after a restore. Older versions know neither the stop nor the leases of nodes that have not
        reported. But they do nothing while this record exists.
        """
        return self.fence(name, BAR)

    def last_grant(self, lun: str) -> str:
        return self.last_grants + _quote(lun)

    def conflict(self, name: str) -> str:
        return self.conflicts + _quote(name)

    def clean_releases_of(self, lun: str) -> str:
        return f"{self.clean_releases}{_quote(lun)}/"

    def clean_release(self, resource: ResourceId) -> str:
        return self.clean_releases_of(resource.lun) + _quote("/".join(resource.path))

    def roster(self, lun: str) -> str:
        return self.rosters + _quote(lun)

    def join(self, name: str) -> str:
        return self.joins + _quote(name)

    def report(self, name: str) -> str:
        return self.reports + _quote(name)

    def count(self, boot_id: str) -> str:
        return self.counts + _quote(boot_id)

    def keys_of_node(self, name: str) -> list[str]:
        """List the keys to delete when a node is retired, beside those of its leases and mounts."""
        return [self.seen(name), self.conflict(name), self.join(name), self.report(name), self.bar(name)]

    def mounts_of(self, name: str) -> str:
        return f"{self.mounts}{_quote(name)}/"

    def mount(self, name: str, mount_id: str) -> str:
        return self.mounts_of(name) + _quote(mount_id)

    def subtree(self, lun: str) -> str:
        return f"{self.resources}{_quote(lun)}/"

    def resource(self, resource: ResourceId, node: str) -> str:
        return f"{self.subtree(resource.lun)}{_quote('/'.join(resource.path))}/{_quote(node)}"

    def node_records(self, below: str, pairs: tuple[KeyValue, ...]) -> tuple[KeyValue, ...]:
        """Leave out the keys that no node can have written. Without any, return the same object."""
        at = len(below)
        found = [pair for pair in pairs if pair.key[at:] and "/" not in pair.key[at:]]
        return pairs if len(found) == len(pairs) else tuple(found)

    def split_key(self, key: str, below: str, count: int) -> list[str]:
        """Return the ``count`` unquoted components of ``key`` below a prefix.

        Raises StoreUnavailable.
        """
        parts = key.removeprefix(below).split("/")
        if not key.startswith(below) or len(parts) != count:
            raise unreadable(key)
        return [unquote(part, errors="surrogateescape") for part in parts]


@dataclass(frozen=True, slots=True)
class StoredLease:
    """A lease with the revision of its record, for compare-and-set."""

    lease: Lease
    key: str
    mod_revision: int


def write_lease(lease: Lease, base: int = 0, *, carried: bool = False) -> bytes:
    """Encode the value of a ``res/`` record.

    The lease has a token only if it carries on an earlier grant, else 0.

    ``base``: of the epoch. ``carried``: the token may be higher than the store's revision.
    """
    value: dict[str, object] = {
        "boot_id": lease.holder.boot_id,
        "session": lease.holder.session,
        "mode": lease.mode.value,
        "since": lease.since,
        "guarantee": lease.guarantee.value,
        "facts": trim_facts(lease.facts),
        **terms.encode_terms(lease),
    }
    if lease.token:
        return write_value({**value, "carried" if base or carried else "token": lease.token})
    return write_value({**value, "base": base} if base else value)


def read_lease(layout: KeyLayout, kv: KeyValue) -> StoredLease:
    """Decode a ``res/`` record. Raises StoreUnavailable if it cannot be read."""
    return _read_lease(layout, kv)


@lru_cache(maxsize=128)  # the next grant on its LUN reads a new lease, and the next round reads it again
def _read_lease(layout: KeyLayout, kv: KeyValue) -> StoredLease:
    lun, path, node = layout.split_key(kv.key, layout.resources, 3)
    value = read_value(kv)
    token = value.get("token", kv.mod_revision)
    facts = value.get("facts", {})
    try:
        mode, guarantee = Mode(_text(kv, value, "mode")), Guarantee(_text(kv, value, "guarantee"))
    except ValueError:
        raise unreadable(kv.key) from None
    if not isinstance(token, int) or not 0 < token <= kv.mod_revision or not isinstance(facts, dict):
        raise unreadable(kv.key)
    base, carried = value.get("base", 0), value.get("carried", 0)
    if not isinstance(base, int) or not isinstance(carried, int) or min(base, carried) < 0:
        raise unreadable(kv.key)
    lease = Lease(
        resource=ResourceId(lun, tuple(path.split("/")) if path else ()),
        mode=mode,
        holder=Holder(node, _text(kv, value, "boot_id"), _text(kv, value, "session")),
        token=carried or base + token,
        since=_text(kv, value, "since"),
        guarantee=guarantee,
        facts={str(name): str(fact) for name, fact in facts.items()},
    )
    try:
        return StoredLease(terms.decode_terms(lease, value), kv.key, kv.mod_revision)
    except ValueError:
        raise unreadable(kv.key) from None


def write_node(holder: Holder) -> bytes:
    """Encode the value of a ``node/`` record."""
    after = "*" if holder.after is None else holder.after[:MAX_EARLIER_BOOTS]
    return write_value({"boot_id": holder.boot_id, "session": holder.session, "started": utc_now(), "after": after})


@lru_cache(maxsize=16)  # each grant reads this node's own record
def read_holder(layout: KeyLayout, below: str, kv: KeyValue) -> Holder:
    """Return the holder of a ``node/``, ``seen/`` or ``conflict/`` record.

    Raises StoreUnavailable.
    """
    (node,) = layout.split_key(kv.key, below, 1)
    value = read_value(kv)
    after = value.get("after")  # an older version proves nothing
    proven = None if after == "*" else tuple(map(str, after)) if isinstance(after, list) else ()
    return Holder(node, _text(kv, value, "boot_id"), _text(kv, value, "session"), proven)


def write_seen(holder: Holder, luns: frozenset[str], policy: str) -> bytes:
    """Encode the value of a ``seen/`` record."""
    return write_value({"boot_id": holder.boot_id, "session": holder.session, "luns": sorted(luns), "policy": policy})


def read_seen(kv: KeyValue) -> tuple[tuple[str, ...], str]:
    """Return the LUNs and the policy digest of a ``seen/`` record. Raises StoreUnavailable."""
    value = read_value(kv)
    luns = value.get("luns")
    if not isinstance(luns, list) or not all(isinstance(lun, str) for lun in luns):
        raise unreadable(kv.key)
    return tuple(map(intern, luns)), _text(kv, value, "policy")  # a thousand nodes may see the same LUNs


def write_last_grant(node: str, base: int = 0) -> bytes:
    """Encode the value of a ``turn/`` record.

    Its revision plus ``base`` is the token of the grant.
    """
    return write_value({"node": node, "base": base})


def read_last_grant(layout: KeyLayout, kv: KeyValue) -> tuple[str, str, int]:
    """Return (LUN, node, token) of a ``turn/`` record. Raises StoreUnavailable."""
    (lun,) = layout.split_key(kv.key, layout.last_grants, 1)
    value = read_value(kv)
    base = value.get("base")
    return lun, intern(_text(kv, value, "node")), kv.mod_revision + (base if isinstance(base, int) else 0)


class FenceRecord(NamedTuple):
    """A fencing fact.

    ``promised``: it covers only what that boot promised to silence by itself.
    """

    boot: tuple[str, str]  # node name, boot id
    at: str
    promised: bool


def write_fence(by: str, *, promised: bool = False) -> bytes:
    """Encode the value of a fencing fact, with its author and time."""
    return write_value({"by": by[:MAX_FACT], "at": utc_now(), "promised": promised})


def read_fence(layout: KeyLayout, kv: KeyValue) -> FenceRecord:
    """Decode a ``fenced/`` record. Raises StoreUnavailable."""
    node, boot_id = layout.split_key(kv.key, layout.fences, 2)
    if boot_id == BAR:
        return FenceRecord(("", BAR), "", promised=True)  # about nobody
    value = read_value(kv)
    return FenceRecord((node, boot_id), _text(kv, value, "at"), value.get("promised") is True)


def utc_now() -> str:
    """Return the time in RFC 3339 and UTC, to the second. It is for people, and never compared."""
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


@lru_cache(maxsize=256)  # a grant names its node and its LUN a dozen times
def _quote(text: str) -> str:
    return quote(text, safe="", errors="surrogateescape")


def write_value(value: Mapping[str, object]) -> bytes:
    """Encode the value of any record."""
    return json.dumps({"v": VERSION, **value}, separators=(",", ":"), sort_keys=True).encode("ascii")


def read_value(kv: KeyValue) -> dict[str, object]:
    """Undo :func:`write_value`. Raises StoreUnavailable."""
    try:
        value = json.loads(kv.value)
    except (ValueError, RecursionError):
        value = None
    if not isinstance(value, dict) or value.get("v") != VERSION:
        raise unreadable(kv.key)
    return value


def _text(kv: KeyValue, value: Mapping[str, object], name: str) -> str:
    text = value.get(name)
    if not isinstance(text, str):
        raise unreadable(kv.key)
    return text


def unreadable(key: str) -> StoreUnavailable:
    """Build the error for a record that is not understood."""
    return StoreUnavailable(
        f"the record {key} in the lease store cannot be read",
        hint=f"written by another version? etcdctl get {key}",
    )
