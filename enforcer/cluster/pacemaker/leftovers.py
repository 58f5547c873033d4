# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the filesystems that Pacemaker counts as stopped on this node.

A *leftover* is one that exists all the same.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from xml.etree.ElementTree import Element

from enforcer.cluster.pacemaker.pacemaker_configuration import STORED, ManagedResource
from enforcer.cluster.pacemaker.pacemaker_resources import ClusterContext
from enforcer.cluster.pacemaker.pacemaker_state import ClusterState, PacemakerNode, ResourceInstance
from enforcer.cluster.pacemaker.pacemaker_xml import UnreadableOutput, child, parse
from enforcer.model.disks.resource import DevNum

_CONTROLLER = re.compile(rb"[@/]crmd@*$", re.MULTILINE)  # libqb pads an abstract name with zeros
_YES = ("true", "yes", "y", "on", "1")


class ResourceStatus(Enum):
    """The status of a filesystem's resource on this node.

    Of several resources on one device, the first in this order counts.
    """

    LEFT_ALONE = auto()  # unmanaged, in maintenance, or its stop has failed
    ACTIVE = auto()
    STOPPING = auto()
    STOPPED = auto()


@dataclass(frozen=True, slots=True)
class ManagedFilesystems:
    """A snapshot of Pacemaker's filesystems.

    ``by_device`` has the status and the id of each resource that only one node may run.
    """

    by_device: dict[DevNum, tuple[ResourceStatus, str]]
    node: str
    peers: tuple[str, ...]  # online
    leaving: bool  # Pacemaker is shutting down here


def filesystems(context: ClusterContext) -> ManagedFilesystems | None:
    """Return the status of each exclusive filesystem; None if Pacemaker does not know this node."""
    state, me = context.state, context.me
    if me is None:
        return None
    instances: dict[str, list[ResourceInstance]] = {}
    for each in state.running:
        instances.setdefault(each.id, []).append(each)
    found: dict[DevNum, list[tuple[ResourceStatus, str]]] = {}
    for managed in filter(_is_exclusive_filesystem, context.configuration.managed):
        for site in filter(None, map(context.locate, managed.devices)):
            found.setdefault(site.dev, []).append((_status(state, me, instances.get(managed.id, ())), managed.id))
    # While another resource runs on the device, such as an export, the use may be that one's.
    active = {each.id for each in state.running if me.name in each.nodes}
    for other in (x for x in context.configuration.managed if x.id in active and not _is_exclusive_filesystem(x)):
        for site in filter(None, (context.locate(path) for path in other.devices if not other.creates(path))):
            if site.dev in found:
                found[site.dev].append((_status(state, me, instances[other.id]), other.id))
    peers = tuple(each.name for each in state.members if each.online and each != me and not each.inside)
    by_device = {dev: min(some, key=lambda each: each[0].value) for dev, some in found.items()}
    return ManagedFilesystems(by_device, me.name, peers, state.leaving or me.leaving)


def _is_exclusive_filesystem(managed: ManagedResource) -> bool:
    return managed.agent == "Filesystem" and not managed.shareable


def _status(state: ClusterState, me: PacemakerNode, instances: Sequence[ResourceInstance]) -> ResourceStatus:
    here = [each for each in instances if me.name in each.nodes]
    is_managed = bool(instances) and all(each.managed for each in instances)
    if not is_managed or state.maintenance or me.maintenance or any(x.failed or x.blocked for x in here):
        return ResourceStatus.LEFT_ALONE
    if not here:
        return ResourceStatus.STOPPED
    return ResourceStatus.STOPPING if all(each.role == "Stopping" for each in here) else ResourceStatus.ACTIVE


def is_controller_running(root: Path) -> bool:
    """Return True if pacemaker-controld listens.

    The other nodes count this one as offline once it has ended.
    """
    try:
        return _CONTROLLER.search((root / "proc/net/unix").read_bytes()) is not None
    except OSError:
        return True


def unmanaged(root: Path, resources: Collection[str], node: str) -> set[str]:
    """Select the resources that are unmanaged in this node's stored CIB.

    That file may be newer than any snapshot.
    """
    try:
        configuration = child(parse((root / STORED).read_bytes(), STORED), "configuration")
    except (OSError, UnreadableOutput):
        return set()
    places = [*configuration.findall("crm_config"), *configuration.findall("rsc_defaults")]
    places += [each for each in configuration.iter("node") if each.get("uname") == node]
    if any(map(_is_unmanaged, places)):
        return set(resources)
    around = (x for x in configuration.iter() if any(map(_is_unmanaged, x.findall("meta_attributes"))))
    return {each.get("id", "") for x in around for each in x.iter("primitive")}.intersection(resources)


def _is_unmanaged(place: Element) -> bool:
    options = {(pair.get("name", ""), pair.get("value", "").lower() in _YES) for pair in place.iter("nvpair")}
    return any(each in options for each in (("maintenance-mode", True), ("maintenance", True), ("is-managed", False)))
