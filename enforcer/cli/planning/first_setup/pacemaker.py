# SPDX-License-Identifier: GPL-2.0-or-later
"""Recognises a running Pacemaker, chooses the settings for its failovers, and finds what would make one fail."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.cli.planning import cib, failover_time, objections, programs, survey
from enforcer.cli.planning.first_setup.stop import Stop
from enforcer.cli.planning.sharing import Sharing
from enforcer.cli.planning.this_node import ThisNode
from enforcer.policy.rules import Policy
from enforcer.util.errors import EnforcerError

if TYPE_CHECKING:
    from enforcer.settings import Settings

_FULL = frozenset({"pacemakerd", "pacemaker-based"})
_REMOTE = frozenset({"pacemaker-remot", "pacemaker_remot"})
_SHORT_SESSION = {("store", "ttl"): "10s", ("store", "renew"): "2s"}  # a start waits 18 s for a fenced node's session
_VIEW = 'set view = "pacemaker" in [cluster]'


def wanted_settings(root: Path, *, has_session: bool) -> list[dict[tuple[str, str], str]]:
    """List groups of settings that belong together. A remote node has no corosync, which the view needs."""
    running = programs.running(root)
    view = [{("cluster", "view"): "pacemaker"}] if running & _FULL else []
    return [*view, *([_SHORT_SESSION] if has_session and running & (_FULL | _REMOTE) else [])]


def moving_luns(node: ThisNode) -> set[str]:
    """Find the LUNs that the resources name. They are never claimed, so they need a lease from the start."""
    try:
        resources = cib.resources(node) if node.pacemaker else ()
    except EnforcerError:
        return set()  # that is a stop
    if not resources:
        return set()
    named, sharing = cib.named(node, resources), Sharing(node)
    return {lun for resource in resources for device in named.of(resource) for lun in sharing.luns(device)}


def stops(policy: Policy, node: ThisNode, chosen: Settings, *, has_takeover: bool) -> list[Stop]:
    """``has_takeover``: a dead node's leases become free without Pacemaker."""
    from enforcer.cluster.pacemaker.pacemaker_configuration import read_stored

    running = programs.running(node.root)
    if running & _FULL:
        try:
            return [*_of_full_node(policy, node, chosen, has_takeover=has_takeover)]
        except EnforcerError as error:
            return [Stop(f"Pacemaker runs, and cannot be checked: {error}", "wait until crm_mon -1 shows the cluster")]
    if running & _REMOTE:
        said = "this is a remote node of Pacemaker, where the view would refuse every disk"
        return [Stop(said, "remove view from [cluster]")] if node.pacemaker else []
    if not node.pacemaker and read_stored(node.root):
        said = "Pacemaker has resources with disks, and does not run, so its failovers cannot be checked"
        return [Stop(said, f"start it, or {_VIEW}; if it is not used any more, remove its CIB")]
    return []


def _of_full_node(policy: Policy, node: ThisNode, chosen: Settings, *, has_takeover: bool) -> Iterator[Stop]:
    """Raises EnforcerError."""
    from enforcer.cluster.pacemaker.pacemaker_fencing import read_fence_devices

    has_disks, state = bool(cib.resources(node)), cib.Pacemaker().state()
    if not node.pacemaker:
        if has_disks and not has_takeover:
            yield Stop("Pacemaker's fencing would free no lease, because the daemon would not ask it", _VIEW)
        return
    if (me := state.member(cib.Pacemaker().votes().node_id)) is None:
        said = "Pacemaker does not know this node, so none of its resources would start here"
        yield Stop(said, "wait until crm_mon -1 shows it")
        return
    against = objections.in_cib(policy, node, None)
    yield from (Stop(each.sentence, each.remedy) for each in against.found if each.enforced)
    # A standby cannot tell the disks of some resources. Any rule that set-up did not write itself may be for them.
    if all(rule.id.startswith(("sbd", "lvmlockd", "sanlock")) for rule in policy.rules):
        yield from (Stop(doubt, "name the disks of that resource with --exempt") for doubt in against.doubts)
    yield from (Stop(*each) for each in failover_time.check(policy, node))
    if not has_disks or has_takeover:
        return
    devices = read_fence_devices(survey.cluster_configuration(), chosen.cluster.power_agents)
    for member in (each for each in state.members if each != me and each.id.isdigit()):
        if why := devices.doubt(member.name) if state.stonith else "stonith-enabled is off":
            remedy = "let Pacemaker switch it off, and name an agent of your own in power_agents of [cluster]"
            said = f"Pacemaker's fencing would free no lease of {member.name}: {why}"
            yield Stop(said, f"{remedy}; or set up another takeover (docs/takeover.md)")
            return
