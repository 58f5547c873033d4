# SPDX-License-Identifier: GPL-2.0-or-later
"""The ``epoch`` record, and the rule that detects a store that lost its history. No I/O.

A store that was never stopped has no such record. Whoever finds that the store went back in time writes one that says
``stopped``. A rebuild ends the stop and begins a new epoch. An epoch is known by its ``base``, which is added to every
revision to make a token. So tokens go on growing although revisions have fallen.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from enum import Enum

from enforcer.stores.etcd.connection.api import KeyValue
from enforcer.stores.etcd.records import read_value, unreadable, utc_now, write_value
from enforcer.util.replace import replace


@dataclass(frozen=True, slots=True)
class Epoch:
    """The ``epoch`` record. The defaults stand for a missing one."""

    base: int = 0
    id: str = ""  # of the last stop, which the nodes' reports name
    stopped: str = ""  # who stopped the store, when and why; "" if it grants
    clusters: tuple[str, ...] = ()  # ids of the etcd clusters whose leases were taken into this one
    revision: int = 0  # of the record

    def stop(self, node: str, why: str) -> Epoch:
        """Return the record of a new stop."""
        return replace(self, id=os.urandom(4).hex(), stopped=f"{node or 'a node'} found at {utc_now()} that {why}")

    def value(self) -> bytes:
        """Encode the record's value."""
        return write_value({"base": self.base, "id": self.id, "stopped": self.stopped, "clusters": self.clusters})


def read_epoch(pairs: tuple[KeyValue, ...]) -> Epoch:
    """Read the answer to a get of the record. Raises StoreUnavailable."""
    if not pairs:
        return Epoch()
    value = read_value(pairs[0])
    base, clusters = value.get("base"), value.get("clusters")
    if not isinstance(base, int) or base < 0 or not isinstance(clusters, list):
        raise unreadable(pairs[0].key)
    stop, stopped = str(value.get("id", "")), str(value.get("stopped", ""))
    return Epoch(base, stop, stopped, tuple(map(str, clusters)), pairs[0].mod_revision)


@dataclass(frozen=True, slots=True)
class KnownCluster:
    """The history of one etcd cluster, as this node has seen it."""

    id: str = ""
    revision: int = 0
    set_back: int = 0  # the revision at which it was found to have gone back
    epoch: int = 0  # its base
    # The turn/ record of the newest grant that was seen. Such a record is never deleted, so its revision never falls.
    grant_key: str = ""
    grant_revision: int = 0


@dataclass(frozen=True, slots=True)
class ObservedState:
    """The state of the store that one answer shows.

    ``grant_revision``: that of the record ``KnownCluster.grant_key`` in it.
    """

    id: str
    revision: int
    epoch: Epoch
    grant_revision: int


class HistoryMatch(Enum):
    """The relation of a store's history to the one that a node knows."""

    SAME = "it has all that the node has seen"
    NEWER = "it was rebuilt since, or the node knows nothing"
    ROLLED_BACK = "it has lost something"
    FOREIGN = "it is another cluster"


def compare_history(known: KnownCluster, seen: ObservedState) -> HistoryMatch:
    """Judge an answer by what was known before the request was sent."""
    same_cluster = seen.id == known.id
    if not known.id or (seen.epoch.base > known.epoch and (same_cluster or known.id in seen.epoch.clusters)):
        return HistoryMatch.NEWER
    if not same_cluster:
        return HistoryMatch.FOREIGN
    lost = seen.epoch.base < known.epoch or seen.revision < known.revision or seen.grant_revision < known.grant_revision
    return HistoryMatch.ROLLED_BACK if lost or known.set_back else HistoryMatch.SAME


def updated_knowledge(known: KnownCluster, seen: ObservedState, match: HistoryMatch) -> KnownCluster:
    """Return the node's knowledge after that answer.

    An answer of another cluster changes nothing: the endpoints may be wrong.
    """
    if match is HistoryMatch.ROLLED_BACK:
        return replace(known, set_back=known.set_back or max(1, seen.revision))
    if match is HistoryMatch.FOREIGN:
        return known
    if (known.id, known.epoch) != (seen.id, seen.epoch.base):
        return KnownCluster(seen.id, seen.revision, epoch=seen.epoch.base)
    return replace(known, revision=seen.revision) if seen.revision > known.revision else known
