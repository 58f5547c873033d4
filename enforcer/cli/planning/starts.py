# SPDX-License-Identifier: GPL-2.0-or-later
"""Find the disks on which the gate would refuse a start by Pacemaker on this node."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from enforcer.cli.planning.cib import PacemakerQueries
from enforcer.cli.planning.sharing import may_be_shared
from enforcer.cli.planning.this_node import NodeSnapshot, used_on
from enforcer.model.disks.resource import Device, ResourceId, ResourceSet
from enforcer.model.findings import format_names
from enforcer.policy.engine import PolicyFacts, decide_guard
from enforcer.policy.rules import Policy
from enforcer.util.errors import EnforcerError
from enforcer.util.json_fields import text

if TYPE_CHECKING:
    from enforcer.cluster.pacemaker.corosync import Votes
    from enforcer.cluster.pacemaker.named_devices import NamedDevices
    from enforcer.cluster.pacemaker.pacemaker_configuration import CibConfiguration
    from enforcer.cluster.pacemaker.pacemaker_state import ClusterState
    from enforcer.cluster.pacemaker.rehearsal import UnvouchedRequest

_SHARE_A_STORE = "use etcd or sanlock as the store"
_SWITCH_OFF = 'give the disks a rule with mode = "off"'


@dataclass(frozen=True, slots=True)
class StartRefusal:
    """The reason why nothing would start on these devices once a rule enforces on them.

    A standby may not know the devices.
    """

    devices: tuple[Device, ...]
    message: str
    remedy: str


class StartChecker:
    """Checks Pacemaker's starts, on a node whose daemon asks Pacemaker."""

    def __init__(self, policy: Policy, node: NodeSnapshot, named: NamedDevices, pacemaker: PacemakerQueries) -> None:
        self._policy = policy
        self._node = node
        self._named = named
        self._pacemaker = pacemaker

    def unmanaged_disks(self) -> Iterator[StartRefusal]:
        """Yield a refusal for the disks in use that no resource names.

        The view vouches for no start on these, which sqlite needs.
        """
        named = {each: self._named.of_resource(each) for each in self._named.resources}
        if not self._node.alone or any(each.is_pool and not devices for each, devices in named.items()):
            return  # any disk may be a member of that array or pool, which has an obstacle of its own
        in_cib = ResourceSet(resource for devices in named.values() for each in devices for resource in each.resources)
        # DRBD is not opened on a standby, so a group that has no device here may lie on any of its volumes.
        # A volume that is in use here has none of these groups.
        lacks_group = any(each.volume_groups and not devices for each, devices in named.items())
        is_used_here = ResourceSet(used_on(self._node)).overlaps
        candidates = [
            each
            for each in self._named.devices
            if not (lacks_group and each.backing) or any(map(is_used_here, each.resources))
        ]
        uses = self._pacemaker.uses()
        own_name = self._own_name()
        uses[own_name] = uses.get(own_name, frozenset()) | used_on(self._node)
        by_lun: dict[str, dict[ResourceId, set[str]]] = {}
        for name, resource in (
            (name, each) for name, used in uses.items() for each in used if not in_cib.overlaps(each)
        ):
            by_lun.setdefault(resource.lun, {}).setdefault(resource, set()).add(name)
        for _, users in sorted(by_lun.items()):
            meet = ResourceSet(users).overlaps
            devices = [x for x in candidates if any(map(meet, x.resources)) and self._needs_vouching(x)]
            if devices:
                nodes = format_names(sorted(set[str]().union(*users.values())))
                message = (
                    f"{format_names(sorted(map(str, users)))} is in use on {nodes}, "
                    "and no resource of Pacemaker names it"
                )
                message += ": the store sqlite would refuse its next use"
                remedy = f"{_SHARE_A_STORE}; or, if no other node sees it, write multi_attached = false into its rule"
                yield StartRefusal(tuple(devices), message, remedy)

    def refused_starts(self, configuration: CibConfiguration, *, skip: Collection[str]) -> list[StartRefusal]:
        """Simulate the start of each resource that is not in ``skip``, and return the refusals.

        Equal failures share a refusal. Raises EnforcerError.
        """
        from enforcer.cluster.pacemaker.rehearsal import StartRehearsal

        resources = [each for each in configuration.managed if each.id not in skip]
        if not resources:
            return []
        state = self._pacemaker.state()
        rehearsal = StartRehearsal(
            self._votes(state), state, configuration, self._named, lease_store=not self._node.alone
        )
        alike: dict[tuple[str, str, bool], dict[str, list[Device]]] = {}
        for resource in resources:
            reported, is_hidden = set[Device](), not self._named.of_resource(resource)
            for each in rehearsal.unvouched_requests(resource):
                devices = [
                    x for x in each.devices if x not in reported and (each.opinion.objects or self._needs_vouching(x))
                ]
                if devices or (is_hidden and each.opinion.objects):
                    reported.update(devices)
                    key = *_reason_and_remedy(each, resource.id, state, configuration), is_hidden
                    alike.setdefault(key, {}).setdefault(resource.id, []).extend(devices)
        found = []
        for (why, remedy, _), failed in alike.items():
            message = (
                f"Pacemaker's resource{'s' * (len(failed) > 1)} {format_names([*failed])} would not start here{why}"
            )
            found.append(
                StartRefusal(tuple(device for devices in failed.values() for device in devices), message, remedy)
            )
        return found

    def _own_name(self) -> str:
        """Return Pacemaker's name for this node, or else the daemon's."""
        with suppress(EnforcerError):
            if own_name := self._pacemaker.state().member(self._pacemaker.votes().node_id):
                return own_name.name
        return text(self._node.status, "node")

    def _votes(self, state: ClusterState) -> Votes:
        """Return corosync's votes, or a quorate stand-in on a remote node.

        A remote node has no corosync, and no number among its nodes.
        """
        from enforcer.cluster.pacemaker.corosync import Votes

        own_name = text(self._node.status, "node")
        is_remote = any(each.name == own_name and not each.id.isdigit() for each in state.members)
        return Votes(0, quorate=True, two_node=False, total=0, expected=0) if is_remote else self._pacemaker.votes()

    def _needs_vouching(self, device: Device) -> bool:
        """Return True if the store grants a device only when the view vouches for it."""
        rule = self._policy.rule(decide_guard(self._policy, device, PolicyFacts(alone=True)).rule)
        return self._node.alone and not device.system and may_be_shared(rule, device)


def _reason_and_remedy(
    unvouched: UnvouchedRequest, resource: str, state: ClusterState, configuration: CibConfiguration
) -> tuple[str, str]:
    """Return the end of the message, and a remedy.

    A real refusal's remedy is meant for that moment, not for the set-up.
    """
    opinion, when = unvouched.opinion, unvouched.when and f" {unvouched.when}"
    if not opinion.objects:
        return f"{when}: the store sqlite refuses a disk for which Pacemaker does not vouch", _SHARE_A_STORE
    if opinion.resource == resource:
        return f"{when}: {opinion.reason}, and its instances may not share a disk", _SWITCH_OFF
    if opinion.resource:
        remedy = f"take the disk out of the parameters of {opinion.resource}, or {_SWITCH_OFF}"
        return f"{when}: {opinion.reason}, and names the same disk", remedy
    if when and state.stonith and not configuration.startup_fencing:
        return f"{when}: startup-fencing is off", "crm_attribute --name startup-fencing --delete"
    return f"{when}: {opinion.reason}", opinion.remedy or _SWITCH_OFF
