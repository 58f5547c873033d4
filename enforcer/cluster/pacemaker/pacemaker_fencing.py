# SPDX-License-Identifier: GPL-2.0-or-later
"""Decides whether a node that Pacemaker has fenced is off, or only cut off from storage or network.

The history of fencings does not say which device was used, so this goes by the configuration: the node is off if every
way in which Pacemaker may have fenced it switches it off. Without a topology any device that may fence the node is a
way of its own. With one, a way is a level, and all devices of a level must succeed (advance_topology_device_in_level()
in daemons/fenced/fenced_remote.c). So one device that switches off is enough there.

``AGENTS`` is from ClusterLabs/fence-agents and ClusterLabs/cluster-glue. Not among them are agents that

- close a port of a switch or take away a registration: fence_scsi, fence_mpath, fence_brocade, fence_cisco_mds,
  fence_ifmib, fence_sanbox2, fence_aws_vpc_net (most have ``<action name="on" automatic="1"/>`` in their metadata)
- only record or check something: fence_compute, fence_evacuate, fence_dummy, fence_heuristics_ping,
  fence_crosslink
- end a container, whose kernel runs on: fence_docker
"""

from __future__ import annotations

import re
import xml.etree.ElementTree as ElementTree
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from enforcer.cluster.pacemaker.pacemaker_xml import parse

_FENCE_AGENTS = """
    aliyun alom amt amt_ws apc apc_snmp aws azure_arm bladecenter cdu cisco_ucs cyberpower_ssh drac drac5 eaton_snmp
    eaton_ssh ecloud emerson eps epsr2 gce hds_cb hetzner_cloud hpblade ibm_powervs ibm_vpc ibmblade ibmz idrac ilo ilo2
    ilo3 ilo3_ssh ilo4 ilo4_ssh ilo5 ilo5_ssh ilo_moonshot ilo_mp ilo_ssh imm intelmodular ipdu ipmilan ipmilanplus
    ironic kubevirt ldom lindypdu lpar netio nutanix_ahv openstack ovh ovm powerman pve raritan raritan_px3 rcd_serial
    redfish rhevm rsa rsb shelly_gen2 skalar tripplite_snmp vbox virsh virt vmware vmware_rest vmware_soap vmware_vcloud
    wti xenapi xvm zvm zvmip
"""
_CLUSTER_GLUE = "drac5 dracmc-telnet ec2 hmchttp ibmrsa ibmrsa-telnet ipmi libvirt rackpdu riloe vcenter"
AGENTS = frozenset(
    {
        *(f"fence_{name}" for name in _FENCE_AGENTS.split()),
        *(f"external/{name}" for name in _CLUSTER_GLUE.split()),
        "fence_kdump",  # switches nothing off, but listens for the kernel that was started after the node's own crashed
    }
)
#: The node resets itself. That is certain only with a watchdog, and then Pacemaker sets ``have-watchdog``.
BY_WATCHDOG = frozenset({"fence_sbd", "external/sbd", "fence_watchdog"})
_BY_KEYS = frozenset({"fence_scsi", "fence_mpath"})
WATCHDOG = "watchdog"  # the device that Pacemaker has by itself if one of these is set:
WATCHDOG_TIMEOUT = ("stonith-watchdog-timeout", "fencing-watchdog-timeout")
NOT_OFF = ("network_fencing", "network-fencing")  # fence_azure_arm is content when the network is cut
_NO_TIME = re.compile(r"[\s0]*[a-z]*\s*")  # 0, 0s
_AROUND = ("group", "clone", "master")  # they hand their parameters down
_TRUE = ("true", "yes", "y", "on", "1")

Parameters = Mapping[str, set[str]]


@dataclass(frozen=True, slots=True)
class FenceDevice:
    """One fence device of the configuration."""

    id: str
    agent: str
    off: bool  # its success means that the node is off
    nodes: frozenset[str] | None = None  # in lower case; None if it may fence any


@dataclass(frozen=True, slots=True)
class FencingLevel:
    """One level of the fencing topology: its devices, and its node (None if that is unknown)."""

    devices: tuple[str, ...]
    node: str | None


@dataclass(frozen=True, slots=True)
class FenceDevices:
    """All fence devices, and how they are combined."""

    devices: tuple[FenceDevice, ...] = ()
    levels: tuple[FencingLevel, ...] = ()

    def why_may_run(self, node: str) -> str:
        """Explain why ``node`` may run on after Pacemaker has fenced it; "" if it is off then."""
        known = {device.id: device for device in self.devices}
        methods = list(self._methods(node.lower()))
        for method in methods:
            if not any(name in known and known[name].off for name in method):
                agents = sorted({known[name].agent if name in known else f"{name} (not configured)" for name in method})
                return f"{' and '.join(agents)} may leave a node on"
        return "" if methods else "no fence device is configured for it"

    def key_only_agents(self) -> list[str]:
        """Name the agents that remove reservation keys, where no device beside them cuts the power."""
        known = {device.id: device for device in self.devices}
        methods = [[known[name] for name in level.devices if name in known] for level in self.levels]
        methods += [[each] for each in self.devices if not any(each.id in level.devices for level in self.levels)]
        weak = (method for method in methods if not any(device.off for device in method))
        return sorted({device.agent for method in weak for device in method} & _BY_KEYS)

    def _methods(self, node: str) -> Iterator[tuple[str, ...]]:
        levels = [level for level in self.levels if level.node in (None, node)]
        yield from (level.devices for level in levels)
        if not any(level.node == node for level in levels):
            yield from ((device.id,) for device in self.devices if device.nodes is None or node in device.nodes)


def read_fence_devices(text: bytes, more_agents: Iterable[str] = ()) -> FenceDevices:
    """Parse the fence devices in the output of ``cibadmin --query --scope configuration``.

    ``more_agents`` switch nodes off, too.

    Raises Unreadable.
    """
    root = parse(text, "cibadmin")
    by_id = {element.get("id") or "": element for element in root.iter() if element.get("id")}
    options = _parameters(root.findall("crm_config"), "cluster_property_set", by_id)
    watchdog = all(value.lower() in _TRUE for value in options.get("have-watchdog", {"false"}))
    agents = AGENTS | frozenset(more_agents) | (BY_WATCHDOG if watchdog else frozenset())
    devices = []
    for primitive in root.iter("primitive"):
        template = by_id.get(primitive.get("template") or "", primitive)
        if "stonith" in (primitive.get("class"), template.get("class")):
            around = [each for each in root.iter() if each.tag in _AROUND and primitive in each.iter("primitive")]
            values = _parameters((*around, template, primitive), "instance_attributes", by_id)
            devices.append(_device(primitive, primitive.get("type") or template.get("type") or "?", values, agents))
    times = [value for name in WATCHDOG_TIMEOUT for value in options.get(name, ())]
    if any(not _NO_TIME.fullmatch(value) for value in times) and all(device.id != WATCHDOG for device in devices):
        devices.append(FenceDevice(WATCHDOG, "fence_watchdog", off="fence_watchdog" in agents))
    levels = [_level(each) for each in root.iter("fencing-level")]
    return FenceDevices(tuple(devices), tuple(levels))


def _device(primitive: ElementTree.Element, agent: str, values: Parameters, agents: frozenset[str]) -> FenceDevice:
    actions = values.get("pcmk_off_action", set()) | values.get("pcmk_reboot_action", set())
    actions |= values.get("action", set()) - {""}  # stands for both (xml2device_params() in fenced_commands.c)
    off = agent in agents and actions <= {"off", "reboot"} and not any(name in values for name in NOT_OFF)
    return FenceDevice(primitive.get("id") or "?", agent, off, _nodes(values))


def _nodes(values: Parameters) -> frozenset[str] | None:
    """Return the nodes that a device names. It may name more than that, such as plugs."""
    named = values.get("pcmk_host_list", set()) | values.get("pcmk_host_map", set())
    if not named or values.get("pcmk_host_check", {"static-list"}) != {"static-list"}:
        return None
    return frozenset(word for value in named for word in re.split(r"[\s,;:=\\]+", value.lower()) if word)


def _parameters(
    owners: Iterable[ElementTree.Element], sets: str, by_id: Mapping[str, ElementTree.Element]
) -> dict[str, set[str]]:
    """Return every value that each parameter may have, whichever rule chooses between the sets."""
    values: dict[str, set[str]] = {}
    for each in (each for owner in owners for each in owner.findall(sets)):
        for pair in by_id.get(each.get("id-ref") or "", each).iter("nvpair"):
            target = by_id.get(pair.get("id-ref") or "", pair)
            name = pair.get("name") or target.get("name") or ""
            values.setdefault(name, set()).add(target.get("value") or "")
    return values


def _level(level: ElementTree.Element) -> FencingLevel:
    devices = tuple(name for name in (level.get("devices") or "").split(",") if name)
    return FencingLevel(devices, (level.get("target") or "").lower() or None)
