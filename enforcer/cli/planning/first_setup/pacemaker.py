# SPDX-License-Identifier: GPL-2.0-or-later
"""Detect a running Pacemaker, choose settings for its failovers, and find what would break one."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.cli.planning import cib, failover_time, objections, programs, survey
from enforcer.cli.planning.first_setup.setup_blocker import SetupBlocker
from enforcer.cli.planning.sharing import LunSharing
from enforcer.cli.planning.this_node import NodeSnapshot
from enforcer.policy.rules import Policy
from enforcer.util.errors import EnforcerError
from enforcer.util.manual import manual_page

if TYPE_CHECKING:
    from enforcer.settings import Settings

_FULL_NODE_PROGRAMS = frozenset({"pacemakerd", "pacemaker-based"})
_REMOTE_NODE_PROGRAMS = frozenset({"pacemaker-remot", "pacemaker_remot"})
_SHORT_SESSION = {("store", "ttl"): "10s", ("store", "renew"): "2s"}  # a start waits 18 s for a fenced node's session
_SET_VIEW_REMEDY = 'set view = "pacemaker" in [cluster]'


def wanted_settings(root: Path, *, has_session: bool) -> list[dict[tuple[str, str], str]]:
    """List groups of settings that belong together. A remote node has no corosync, which the view needs."""
    running = programs.running(root)
    view = [{("cluster", "view"): "pacemaker"}] if running & _FULL_NODE_PROGRAMS else []
    return [
        *view,
        *([_SHORT_SESSION] if has_session and running & (_FULL_NODE_PROGRAMS | _REMOTE_NODE_PROGRAMS) else []),
    ]


def managed_luns(node: NodeSnapshot) -> set[str]:
    """Find the LUNs that the resources name. They are never claimed, so they need a lease from the start."""
    try:
        resources = cib.resources(node) if node.pacemaker else ()
    except EnforcerError:
        return set()  # that is a stop
    if not resources:
        return set()
    named, sharing = cib.named_devices(node, resources), LunSharing(node)
    return {lun for resource in resources for device in named.of_resource(resource) for lun in sharing.luns(device)}


def find_blockers(policy: Policy, node: NodeSnapshot, config: Settings, *, has_takeover: bool) -> list[SetupBlocker]:
    """List what would break Pacemaker's failovers.

    ``has_takeover`` means that a dead node's leases become free without Pacemaker.
    """
    from enforcer.cluster.pacemaker.pacemaker_configuration import read_stored

    running = programs.running(node.root)
    if running & _FULL_NODE_PROGRAMS:
        try:
            return [*_full_node_blockers(policy, node, config, has_takeover=has_takeover)]
        except EnforcerError as error:
            return [
                SetupBlocker(
                    f"Pacemaker runs, and cannot be checked: {error}", "wait until crm_mon -1 shows the cluster"
                )
            ]
    if running & _REMOTE_NODE_PROGRAMS:
        message = "this is a remote node of Pacemaker, where the view would refuse every disk"
        return [SetupBlocker(message, "remove view from [cluster]")] if node.pacemaker else []
    if not node.pacemaker and read_stored(node.root):
        message = "Pacemaker has resources with disks, and does not run, so its failovers cannot be checked"
        return [SetupBlocker(message, f"start it, or {_SET_VIEW_REMEDY}; if it is not used any more, remove its CIB")]
    return []


def _full_node_blockers(
    policy: Policy, node: NodeSnapshot, config: Settings, *, has_takeover: bool
) -> Iterator[SetupBlocker]:
    """Yield the blockers on a full cluster node. Raises EnforcerError."""
    from enforcer.cluster.pacemaker.pacemaker_fencing import read_fence_devices

    has_disks, state = bool(cib.resources(node)), cib.PacemakerQueries().state()
    if not node.pacemaker:
        if has_disks and not has_takeover:
            yield SetupBlocker(
                "Pacemaker's fencing would free no lease, because the daemon would not ask it", _SET_VIEW_REMEDY
            )
        return
    if (me := state.member(cib.PacemakerQueries().votes().node_id)) is None:
        message = "Pacemaker does not know this node, so none of its resources would start here"
        yield SetupBlocker(message, "wait until crm_mon -1 shows it")
        return
    against = objections.cib_objections(policy, node, None)
    yield from (SetupBlocker(each.sentence, each.remedy) for each in against.found if each.enforced)
    # A standby cannot identify the disks of some resources. Any rule that set-up did not write itself may be for them.
    if all(rule.id.startswith(("sbd", "lvmlockd", "sanlock")) for rule in policy.rules):
        yield from (
            SetupBlocker(warning, "name the disks of that resource with --exempt") for warning in against.warnings
        )
    yield from (SetupBlocker(*each) for each in failover_time.check(policy, node))
    if not has_disks or has_takeover:
        return
    devices = read_fence_devices(survey.cluster_configuration(), config.cluster.power_agents)
    for member in (each for each in state.members if each != me and each.id.isdigit()):
        if why := devices.why_may_run(member.name) if state.stonith else "stonith-enabled is off":
            remedy = "let Pacemaker switch it off, and name an agent of your own in power_agents of [cluster]"
            message = f"Pacemaker's fencing would free no lease of {member.name}: {why}"
            yield SetupBlocker(message, f"{remedy}; or set up another takeover ({manual_page('takeover')})")
            return
