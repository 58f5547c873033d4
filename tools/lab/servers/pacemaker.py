# SPDX-License-Identifier: GPL-2.0-or-later
"""Corosync and Pacemaker on all nodes of a lab, without fencing."""

from __future__ import annotations

from collections.abc import Sequence

from tools.lab import pace
from tools.lab.machines.vm import Node

COROSYNC = """totem {{
  version: 2
  cluster_name: lab
  transport: udpu
  token: 30000
}}
quorum {{
  provider: corosync_votequorum
  two_node: {pair}
}}
nodelist {{
{nodes}}}
"""
NODE = "  node {{\n    name: node-{0}\n    nodeid: {0}\n    ring0_addr: 192.0.2.{0}\n  }}\n"
CIB = """<cib crm_feature_set="3.16.1" validate-with="pacemaker-3.9" epoch="1" num_updates="0" admin_epoch="0">
<configuration><crm_config><cluster_property_set id="options">
<nvpair id="stonith" name="stonith-enabled" value="false"/>
</cluster_property_set></crm_config><nodes/><resources/><constraints/>
<rsc_defaults><meta_attributes id="defaults"><nvpair id="stay" name="resource-stickiness" value="100"/>
</meta_attributes></rsc_defaults></configuration><status/></cib>
"""
START = """set -e
mkdir -p /var/lib/corosync /var/lib/pacemaker/{cores,pengine} /var/log/pacemaker /run/resource-agents
chown -R hacluster:haclient /var/lib/pacemaker /var/log/pacemaker
corosync
unit=/sys/fs/cgroup/system.slice/pacemaker.service  # where systemd would run it
mkdir -p $unit; echo $$ > $unit/cgroup.procs
exec nice -n $NICE pacemakerd
"""


def start(nodes: Sequence[Node], *, nice: int = 0) -> None:
    """Returns when all nodes are online. Raises TooLate."""
    members = "".join(NODE.format(number) for number in range(1, len(nodes) + 1))
    for node in nodes:
        node.put("/etc/corosync/corosync.conf", COROSYNC.format(nodes=members, pair=int(len(nodes) == 2)))
        node.put("/var/lib/pacemaker/cib/cib.xml", CIB, 0o600)
        node.spawn(f"NICE={nice}; {START}")

    def state() -> str:
        return nodes[0].run("crm_mon -1 --output-as=xml", 120).out

    pace.until(240, lambda: state().count('online="true"') == len(nodes), state, every_s=3)
