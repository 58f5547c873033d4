# SPDX-License-Identifier: GPL-2.0-or-later
"""Tells which filesystems Pacemaker counts as stopped on this node. A *leftover* is one that exists all the same."""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from xml.etree.ElementTree import Element

from enforcer.cluster.pacemaker.pacemaker_configuration import STORED, Managed
from enforcer.cluster.pacemaker.pacemaker_resources import Picture
from enforcer.cluster.pacemaker.pacemaker_state import ClusterState, Member
from enforcer.cluster.pacemaker.pacemaker_xml import Unreadable, child, parse
from enforcer.model.disks.resource import DevNum

_CONTROLLER = re.compile(rb"[@/]crmd@*$", re.MULTILINE)  # libqb pads an abstract name with zeros
_YES = ("true", "yes", "y", "on", "1")


class Standing(Enum):
    """Of a filesystem's resource on this node. Of several resources on one device, the first in this order counts."""

    LEFT_ALONE = auto()  # unmanaged, in maintenance, or its stop has failed
    ACTIVE = auto()
    STOPPING = auto()
    STOPPED = auto()


@dataclass(frozen=True, slots=True)
class Filesystems:
    """One look at Pacemaker. ``by_device`` has the standing and the id of each resource that only one node may run."""

    by_device: dict[DevNum, tuple[Standing, str]]
    node: str
    peers: tuple[str, ...]  # online
    leaving: bool  # Pacemaker is shutting down here


def filesystems(picture: Picture) -> Filesystems | None:
    """Return None if Pacemaker does not know this node."""
    state, me = picture.state, picture.me
    if me is None:
        return None
    found: dict[DevNum, list[tuple[Standing, str]]] = {}
    for managed in filter(_is_exclusive_filesystem, picture.configuration.managed):
        for site in filter(None, map(picture.locate, managed.devices)):
            found.setdefault(site.dev, []).append((_standing(state, me, managed), managed.id))
    # While another resource runs on the device, such as an export, the use may be that one's.
    active = {each.id for each in state.running if me.name in each.nodes}
    for other in (x for x in picture.configuration.managed if x.id in active and not _is_exclusive_filesystem(x)):
        for site in filter(None, (picture.locate(path) for path in other.devices if not other.creates(path))):
            if site.dev in found:
                found[site.dev].append((_standing(state, me, other), other.id))
    peers = tuple(each.name for each in state.members if each.online and each != me and not each.inside)
    by_device = {dev: min(some, key=lambda each: each[0].value) for dev, some in found.items()}
    return Filesystems(by_device, me.name, peers, state.leaving or me.leaving)


def _is_exclusive_filesystem(managed: Managed) -> bool:
    return managed.agent == "Filesystem" and not managed.shareable


def _standing(state: ClusterState, me: Member, managed: Managed) -> Standing:
    instances = [each for each in state.running if each.id == managed.id]
    here = [each for each in instances if me.name in each.nodes]
    is_managed = bool(instances) and all(each.managed for each in instances)
    if not is_managed or state.maintenance or me.maintenance or any(x.failed or x.blocked for x in here):
        return Standing.LEFT_ALONE
    if not here:
        return Standing.STOPPED
    return Standing.STOPPING if all(each.role == "Stopping" for each in here) else Standing.ACTIVE


def controller_runs(root: Path) -> bool:
    """Tell whether pacemaker-controld listens. The other nodes count this one as offline once it has ended."""
    try:
        return _CONTROLLER.search((root / "proc/net/unix").read_bytes()) is not None
    except OSError:
        return True


def was_left_alone(root: Path, resource: str, node: str) -> bool:
    """Tell whether the CIB that Pacemaker has left here calls a resource unmanaged. It may be newer than any look."""
    try:
        configuration = child(parse((root / STORED).read_bytes(), STORED), "configuration")
    except (OSError, Unreadable):
        return False
    places = [*configuration.findall("crm_config"), *configuration.findall("rsc_defaults")]
    places += [each for each in configuration.iter("node") if each.get("uname") == node]
    around = (x for x in configuration.iter() if any(each.get("id") == resource for each in x.iter("primitive")))
    places += [meta for each in around for meta in each.findall("meta_attributes")]
    return any(_leaves_alone(place) for place in places)


def _leaves_alone(place: Element) -> bool:
    said = {(pair.get("name", ""), pair.get("value", "").lower() in _YES) for pair in place.iter("nvpair")}
    return any(each in said for each in (("maintenance-mode", True), ("maintenance", True), ("is-managed", False)))
