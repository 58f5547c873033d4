# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the disks on which the gate would refuse a start by Pacemaker on this node."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from enforcer.cli.planning.cib import Pacemaker
from enforcer.cli.planning.sharing import may_be_shared
from enforcer.cli.planning.this_node import ThisNode, used_on
from enforcer.model.disks.resource import Device, ResourceId, Resources
from enforcer.model.findings import some
from enforcer.policy.engine import Facts, guards
from enforcer.policy.rules import Policy
from enforcer.util.errors import EnforcerError
from enforcer.util.json_fields import text

if TYPE_CHECKING:
    from enforcer.cluster.pacemaker.corosync import Votes
    from enforcer.cluster.pacemaker.named_devices import NamedDevices
    from enforcer.cluster.pacemaker.pacemaker_configuration import Configuration
    from enforcer.cluster.pacemaker.pacemaker_state import ClusterState
    from enforcer.cluster.pacemaker.rehearsal import Doubted

_SHARE_A_STORE = "use etcd or sanlock as the store"
_SWITCH_OFF = 'give the disks a rule with mode = "off"'


@dataclass(frozen=True, slots=True)
class Refusal:
    """Why nothing would start on these devices, once a rule enforces on them. A standby may not know them."""

    devices: tuple[Device, ...]
    sentence: str
    remedy: str


class Starts:
    """For a node whose daemon asks Pacemaker."""

    def __init__(self, policy: Policy, node: ThisNode, named: NamedDevices, pacemaker: Pacemaker) -> None:
        self._policy = policy
        self._node = node
        self._named = named
        self._pacemaker = pacemaker

    def unnamed(self) -> Iterator[Refusal]:
        """Yield the disks in use that no resource names. The view vouches for no start on these, as sqlite needs."""
        named = {each: self._named.of(each) for each in self._named.resources}
        if not self._node.alone or any(each.is_pool and not devices for each, devices in named.items()):
            return  # any disk may be a member of that array or pool, which has an obstacle of its own
        in_cib = Resources(resource for devices in named.values() for each in devices for resource in each.resources)
        # DRBD is not opened on a standby, so a group that has no device here may lie on any of its volumes.
        # A volume that is in use here has none of these groups.
        lacks_group = any(each.volume_groups and not devices for each, devices in named.items())
        is_used_here = Resources(used_on(self._node)).meet
        candidates = [
            each
            for each in self._named.devices
            if not (lacks_group and each.backing) or any(map(is_used_here, each.resources))
        ]
        uses = self._pacemaker.uses()
        me = self._own_name()
        uses[me] = uses.get(me, frozenset()) | used_on(self._node)
        by_lun: dict[str, dict[ResourceId, set[str]]] = {}
        for name, resource in ((name, each) for name, used in uses.items() for each in used if not in_cib.meet(each)):
            by_lun.setdefault(resource.lun, {}).setdefault(resource, set()).add(name)
        for _, users in sorted(by_lun.items()):
            meet = Resources(users).meet
            devices = [x for x in candidates if any(map(meet, x.resources)) and self._needs_word(x)]
            if devices:
                nodes = some(sorted(set[str]().union(*users.values())))
                said = f"{some(sorted(map(str, users)))} is in use on {nodes}, and no resource of Pacemaker names it"
                said += ": the store sqlite would refuse its next use"
                remedy = f"{_SHARE_A_STORE}; or, if no other node sees it, write multi_attached = false into its rule"
                yield Refusal(tuple(devices), said, remedy)

    def refused(self, configuration: Configuration, *, but: Collection[str]) -> list[Refusal]:
        """Rehearse each resource's start, but not of these. Equal failures share a refusal. Raises EnforcerError."""
        from enforcer.cluster.pacemaker.rehearsal import Rehearsal

        resources = [each for each in configuration.managed if each.id not in but]
        if not resources:
            return []
        state = self._pacemaker.state()
        rehearsal = Rehearsal(self._votes(state), state, configuration, self._named, lease_store=not self._node.alone)
        alike: dict[tuple[str, str, bool], dict[str, list[Device]]] = {}
        for resource in resources:
            told, is_hidden = set[Device](), not self._named.of(resource)
            for each in rehearsal.doubted(resource):
                devices = [x for x in each.devices if x not in told and (each.opinion.objects or self._needs_word(x))]
                if devices or (is_hidden and each.opinion.objects):
                    told.update(devices)
                    words = *_why(each, resource.id, state, configuration), is_hidden
                    alike.setdefault(words, {}).setdefault(resource.id, []).extend(devices)
        found = []
        for (why, remedy, _), failed in alike.items():
            said = f"Pacemaker's resource{'s' * (len(failed) > 1)} {some([*failed])} would not start here{why}"
            found.append(Refusal(tuple(device for devices in failed.values() for device in devices), said, remedy))
        return found

    def _own_name(self) -> str:
        """Return Pacemaker's name for this node, or else the daemon's."""
        with suppress(EnforcerError):
            if me := self._pacemaker.state().member(self._pacemaker.votes().node_id):
                return me.name
        return text(self._node.status, "node")

    def _votes(self, state: ClusterState) -> Votes:
        """A remote node has no corosync, and no number among its nodes."""
        from enforcer.cluster.pacemaker.corosync import Votes

        me = text(self._node.status, "node")
        is_remote = any(each.name == me and not each.id.isdigit() for each in state.members)
        return Votes(0, quorate=True, two_node=False, total=0, expected=0) if is_remote else self._pacemaker.votes()

    def _needs_word(self, device: Device) -> bool:
        """Tell whether the store grants a device only if the view vouches."""
        rule = self._policy.rule(guards(self._policy, device, Facts(alone=True)).rule)
        return self._node.alone and not device.system and may_be_shared(rule, device)


def _why(doubted: Doubted, resource: str, state: ClusterState, configuration: Configuration) -> tuple[str, str]:
    """Return the end of the sentence, and a remedy. That of a real refusal is for a moment, not for the set-up."""
    opinion, when = doubted.opinion, doubted.when and f" {doubted.when}"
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
