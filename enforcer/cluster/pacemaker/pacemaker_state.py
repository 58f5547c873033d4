# SPDX-License-Identifier: GPL-2.0-or-later
"""Parses Pacemaker's state from the output of ``crm_mon --output-as=xml``.

Reading is strict, because a missing word must not become a "no": an attribute that is not there, a truth value that is
neither true nor false, a role that nobody knows, each makes the whole answer unreadable, which denies. What is more
than we know is passed over. The form is that of Pacemaker's own schemas (xml/api/crm_mon-2.*.rng, nodes-2.*.rng and
resources-2.*.rng there) from 2.0.3 to 3.0.2.

What differs between these:

- Whether pacemakerd works: 2.1.5 has an element for it, later versions an attribute of the stack, older ones nothing.
- Fencing is enabled by ``stonith-enabled``, and since 3.0.2 also by ``fencing-enabled``.
- Times are local time, with the zone since 2.0.3. So ask with ``TZ=UTC0``: then a time without a zone is UTC.
"""

from __future__ import annotations

import re
import xml.etree.ElementTree as ElementTree
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime

from enforcer.cluster.pacemaker.pacemaker_xml import UnreadableOutput, boolean_attribute, required_attribute
from enforcer.cluster.pacemaker.pacemaker_xml import child as _child
from enforcer.cluster.pacemaker.pacemaker_xml import parse as _parse
from enforcer.cluster.view import FencingEvent

ACTIVE_ROLES = frozenset({"Started", "Promoted", "Unpromoted", "Master", "Slave"})
STARTING_ROLES = frozenset({"Starting", "Promoting"})  # the cluster's own agent is at work
STOPPING_ROLES = frozenset({"Stopping", "Demoting"})
ROLES = ACTIVE_ROLES | STARTING_ROLES | STOPPING_ROLES | {"Migrating", "Stopped"}
REPORTS_PACEMAKERD_SINCE = (2, 25)  # api-version since which crm_mon says whether pacemakerd works
HUMAN_DELEGATE = "a human"  # the delegate of what "stonith_admin --confirm" wrote into the history
_TIME = re.compile(r"(\d{4}-\d\d-\d\d) (\d\d:\d\d:\d\d)(?:\.\d+)? ?(Z|[+-]\d\d:?\d\d)?")


@dataclass(frozen=True, slots=True)
class PacemakerNode:
    """One node as the cluster sees it."""

    name: str
    id: str
    online: bool
    standby: bool
    maintenance: bool
    pending: bool
    unclean: bool
    expected_up: bool  # it has neither left in good order nor been fenced
    leaving: bool = False  # it is shutting down
    inside: str = ""  # the resource that this node runs in: a virtual machine or a container of the cluster


@dataclass(frozen=True, slots=True)
class ResourceInstance:
    """One instance of one resource."""

    id: str
    role: str
    managed: bool
    failed: bool
    blocked: bool
    nodes: tuple[str, ...]
    cloned: bool = False


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The whole cluster at one moment, by its designated controller."""

    with_quorum: bool
    stonith: bool
    maintenance: bool
    members: tuple[PacemakerNode, ...]
    running: tuple[ResourceInstance, ...]
    fencings: tuple[FencingEvent, ...] = ()
    leaving: bool = False  # Pacemaker is shutting down on the node that was asked
    _ignores_quorum: bool = False  # no-quorum-policy, after Pacemaker has applied the CIB's sets and rules

    def member(self, node_id: int) -> PacemakerNode | None:
        """Find the node that has this id in corosync."""
        return next((each for each in self.members if each.id == str(node_id)), None)


def ignores_quorum(state: ClusterState) -> bool:
    """Return True if ``no-quorum-policy`` is ``ignore``."""
    return state._ignores_quorum


def read_state(text: bytes) -> ClusterState:
    """Parse the output of ``crm_mon -1 -r --fence-history=2 --output-as=xml``.

    Raises UnreadableOutput.
    """
    root = _parse(text, "crm_mon")
    if root.tag != "pacemaker-result":
        raise UnreadableOutput("crm_mon gave something other than its result")
    status = _child(root, "status")
    if status.get("code") != "0":
        errors = " ".join((e.text or "").strip() for e in status.iter("error")) or status.get("message") or "?"
        raise UnreadableOutput(f"crm_mon: {errors[:200]}")
    pacemakerd = _state_of_pacemakerd(root)
    if pacemakerd not in ("running", "shutting_down"):
        raise UnreadableOutput(f"pacemakerd is in state {pacemakerd or '?'}")
    history = root.find("fence_history")
    if history is not None and history.get("status", "0") != "0":
        raise UnreadableOutput("crm_mon could not read which fencings there were")
    summary = _child(root, "summary")
    controller, options = _child(summary, "current_dc"), _child(summary, "cluster_options")
    if not boolean_attribute(controller, "present"):
        raise UnreadableOutput("no designated controller is elected")
    members = tuple(_member(node) for node in _child(root, "nodes").findall("node"))
    if not members:
        raise UnreadableOutput("crm_mon names no node")
    return ClusterState(
        boolean_attribute(controller, "with_quorum"),
        _fencing_enabled(options),
        boolean_attribute(options, "maintenance-mode"),
        members,
        tuple(_instances(_child(root, "resources"), cloned=False)),
        tuple(_fencings(root, {member.name for member in members if member.online})),
        leaving=pacemakerd == "shutting_down",
        _ignores_quorum=options.get("no-quorum-policy") == "ignore",
    )


def _state_of_pacemakerd(root: ElementTree.Element) -> str:
    """Return the state of pacemakerd: "" if missing, ``running`` for a version that never reports it."""
    states = {each.get("state") for each in root.findall("pacemakerd")}
    states |= {each.get("pacemakerd-state") for each in root.findall("summary/stack[@pacemakerd-state]")}
    if not states:
        version = re.fullmatch(r"(\d{1,9})\.(\d{1,9})", root.get("api-version") or "")
        old = version is not None and (int(version[1]), int(version[2])) < REPORTS_PACEMAKERD_SINCE
        return "running" if old else ""
    return " and ".join(sorted(state or "" for state in states))


def _fencing_enabled(options: ElementTree.Element) -> bool:
    keys = ("fencing-enabled", "stonith-enabled")
    values = [boolean_attribute(options, key) for key in keys if options.get(key) is not None]
    if not values:
        raise UnreadableOutput(f"<{options.tag}> does not say whether fencing is enabled")
    return all(values)


def _member(node: ElementTree.Element) -> PacemakerNode:
    return PacemakerNode(
        required_attribute(node, "name"),
        required_attribute(node, "id"),
        online=boolean_attribute(node, "online"),
        standby=boolean_attribute(node, "standby"),
        maintenance=boolean_attribute(node, "maintenance"),
        pending=boolean_attribute(node, "pending"),
        unclean=boolean_attribute(node, "unclean"),
        expected_up=boolean_attribute(node, "expected_up"),
        leaving=boolean_attribute(node, "shutdown"),
        inside=node.get("id_as_resource") or "",
    )


def _instances(parent: ElementTree.Element, *, cloned: bool) -> Iterator[ResourceInstance]:
    """Yield every primitive, however deep: in groups, clones, bundles and their replicas."""
    for child in parent:
        if child.tag != "resource":
            yield from _instances(child, cloned=cloned or child.tag in ("clone", "bundle"))
            continue
        role = required_attribute(child, "role")
        if role not in ROLES:
            raise UnreadableOutput(
                f"{required_attribute(child, 'id')} is in the role {role}, of which nothing is known"
            )
        nodes = tuple(required_attribute(node, "name") for node in child.findall("node"))
        managed, failed, blocked = (boolean_attribute(child, flag) for flag in ("managed", "failed", "blocked"))
        name = re.sub(r":[0-9]+$", "", required_attribute(child, "id"))  # an instance of a clone whose instances differ
        yield ResourceInstance(name, role, managed, failed, blocked, nodes, cloned)


def _fencings(root: ElementTree.Element, online: Collection[str]) -> Iterator[FencingEvent]:
    """Yield the fencings that are confirmed, or not known to be over.

    To unfence a node ("on") silences nobody.
    """
    for event in root.iter("fence_event"):
        target, action, status = (
            required_attribute(event, "target"),
            required_attribute(event, "action"),
            required_attribute(event, "status"),
        )
        if action == "on" or status == "failed":
            continue
        at_s = parse_time(event.get("completed") or "")
        key = "/".join((target, action, event.get("origin") or "", event.get("client") or "", f"{at_s}"))
        done = status == "success" and action in ("off", "reboot")
        origin = event.get("origin")
        abandoned = not done and bool(origin) and origin not in online
        yield FencingEvent(target, key, done, at_s, event.get("delegate") == HUMAN_DELEGATE, abandoned=abandoned)


def parse_time(text: str) -> float | None:
    """Parse a time as Pacemaker prints it, to whole seconds since 1970; None if that fails."""
    try:
        if found := _TIME.fullmatch(text.strip()):
            return datetime.fromisoformat(f"{found[1]}T{found[2]}{found[3] or 'Z'}").timestamp()
        return datetime.strptime(text.strip(), "%a %b %d %H:%M:%S %Y").replace(tzinfo=UTC).timestamp()  # until 2.0.2
    except (ValueError, OverflowError):
        return None
