# SPDX-License-Identifier: GPL-2.0-or-later
"""The agent's description of itself. It has no ``reboot``, so Pacemaker sends ``off`` in its place."""

METADATA = """\
<?xml version="1.0" ?>
<resource-agent name="fence_enforcer" shortdesc="Evicts a node from the LUNs that mount-enforcer reserves">
<longdesc>fence_enforcer asks the local enforcerd to preempt the reservation keys of a node. It succeeds only if the \
storage has ended that node's writes on every LUN that the node has leased. The node stays on.</longdesc>
<vendor-url></vendor-url>
<parameters>
  <parameter name="action" unique="0" required="1">
    <getopt mixed="-o, --action=[action]" />
    <content type="string" default="off" />
    <shortdesc lang="en">Fencing action</shortdesc>
  </parameter>
  <parameter name="plug" unique="0" required="0" obsoletes="port">
    <getopt mixed="-n, --plug=[nodename]" />
    <content type="string" />
    <shortdesc lang="en">Name of the node, in mount-enforcer or in Pacemaker</shortdesc>
  </parameter>
  <parameter name="port" unique="0" required="0" deprecated="1">
    <getopt mixed="-n, --plug=[nodename]" />
    <content type="string" />
    <shortdesc lang="en">Name of the node, in mount-enforcer or in Pacemaker</shortdesc>
  </parameter>
  <parameter name="socket" unique="0" required="0">
    <getopt mixed="--socket=[path]" />
    <content type="string" default="/run/enforcer/control.sock" />
    <shortdesc lang="en">Control socket of enforcerd</shortdesc>
  </parameter>
</parameters>
<actions>
  <action name="on" automatic="0" />
  <action name="off" />
  <action name="status" />
  <action name="monitor" />
  <action name="metadata" />
  <action name="validate-all" />
</actions>
</resource-agent>
"""
