# SPDX-License-Identifier: GPL-2.0-or-later
"""Matches the cluster manager's names of nodes with those in the lease store. No I/O.

Each boot publishes the name that the manager gives it. The entry has the boot id, because a store may keep a node's
entries through a reboot. A boot without an entry goes by its node's name. The entry ends with a hash of the cluster's
name, if that has one, because two clusters may share a store.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from shlex import quote

from enforcer.model.disks.disk_content import short_hash
from enforcer.model.disks.disk_facts import MANAGER_NAME
from enforcer.model.findings import Finding, finding
from enforcer.model.lease import NodeRecord
from enforcer.model.reservations.roster import Boot, boot_of


def entry(boot_id: str, name: str, cluster: str = "") -> str:
    """Format the entry that a boot publishes."""
    return f"{MANAGER_NAME}{boot_id}:{name}/{short_hash(cluster) if cluster else ''}"


def _read(entries: Iterable[str]) -> Iterator[tuple[str, str, str]]:
    """Yield the boot id, the name and the cluster's hash of each entry."""
    for each in entries:
        if each.startswith(MANAGER_NAME):
            boot_id, _, rest = each.removeprefix(MANAGER_NAME).partition(":")
            name, _, cluster = rest.rpartition("/")
            if name:
                yield boot_id, name, cluster


def names_in(entries: Iterable[str]) -> dict[str, str]:
    """Read the manager's names among a node's entries, by boot id."""
    return {boot_id: name for boot_id, name, _ in _read(entries)}


def name_matches(name: str, node: str, recorded: str) -> bool:
    """Return True if the manager may mean this boot by the name. Pacemaker ignores case."""
    return name.lower() == recorded.lower() if recorded else name == node


class ManagerNames:
    """The boots of all nodes, this one included, each with the name that it has recorded."""

    def __init__(self) -> None:
        self._recorded: dict[Boot, str] = {}  # "" for none
        self._clusters: dict[Boot, str] = {}  # their hashes, "" for none

    def update(self, records: Iterable[NodeRecord], also: Iterable[Boot] = ()) -> None:
        """Replace the boots by those in the records, and ``also`` these.

        A boot keeps its name while it is known, because a new session or the node's next boot may replace its record.
        """
        boots, published = {*also}, dict[Boot, str]()
        clusters = dict(self._clusters)
        for record in records:
            boots.add(boot_of(record.holder))
            for boot_id, name, cluster in _read(record.luns):
                published[record.holder.node, boot_id], clusters[record.holder.node, boot_id] = name, cluster
        self._clusters = {boot: clusters.get(boot, "") for boot in boots}
        self._recorded = {boot: published.get(boot) or self.recorded(boot) for boot in boots}

    def recorded(self, boot: Boot) -> str:
        """Return the name that a boot has recorded, or ""."""
        return self._recorded.get(boot, "")

    def nodes(self, name: str) -> list[str]:
        """List the nodes that the manager may mean by a name."""
        return sorted({node for (node, _), recorded in self._recorded.items() if name_matches(name, node, recorded)})

    def ambiguity(self, name: str) -> str:
        """Describe which nodes share a name; "" if it fits one at most."""
        nodes = self._nodes_with_name(name)
        return f"the name {name} fits {' and '.join(nodes)}" if nodes else ""

    def other_cluster(self, boot: Boot, this_node: str) -> str:
        """Return a message if a boot has recorded another cluster than this node.

        Return "" if it has not, or if one of them has none.
        """
        ours = {cluster for (node, _), cluster in self._clusters.items() if node == this_node and cluster}
        theirs = self._clusters.get(boot)
        return f"{boot[0]} has that name in another cluster" if ours and theirs and theirs not in ours else ""

    def findings(self) -> list[Finding]:
        """Make one finding for each name that fits several nodes."""
        found = []
        for name in sorted({name.lower(): name for name in sorted(self._recorded.values()) if name}.values()):
            if why := self.ambiguity(name):
                message = f"in Pacemaker, {why}, so a fencing of it frees no lease"
                retire = " or ".join(f"enforcer node retire {quote(node)}" for node in self._nodes_with_name(name))
                remedy = f"give each node its own name in corosync.conf; if one has left for good: {retire}"
                found.append(finding("peer-name-ambiguous", name, message, remedy))
        return found

    def _nodes_with_name(self, name: str) -> list[str]:
        """List the nodes with this name, whatever its case, if there are several. A renamed boot is one node."""
        boots = [boot for boot, recorded in self._recorded.items() if (recorded or boot[0]).lower() == name.lower()]
        nodes = sorted({node for node, _ in boots})
        return nodes if len(nodes) > 1 and len({boot_id for _, boot_id in boots}) > 1 else []
