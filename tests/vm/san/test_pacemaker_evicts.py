# SPDX-License-Identifier: GPL-2.0-or-later
"""A real Pacemaker whose only fence device is fence_enforcer. The array's record is the judge."""

from __future__ import annotations

import sys

from lab_paths import restart
from lab_reserved import fails, filesystems, paused, writer, writers

from tools.lab import pace, pacemaker
from tools.lab.images import CHECKOUT

AGENT = f'#!/bin/sh\ncd {CHECKOUT} && exec {sys.executable} -m enforcer.cli.fence_enforcer.main "$@"\n'
SLOW = '<op id="{0}-{1}" name="{1}" interval="0" timeout="120s"/>'
RESOURCES = """<resources>
<primitive id="evict" class="stonith" type="fence_enforcer">
<instance_attributes id="evict-hosts"><nvpair id="hosts" name="pcmk_host_list" value="node-1 node-2"/>
</instance_attributes><operations>{evict}</operations></primitive>
<primitive id="data" class="ocf" provider="heartbeat" type="Filesystem">
<instance_attributes id="data-disk"><nvpair id="device" name="device" value="{stack.device}"/>
<nvpair id="directory" name="directory" value="{stack.place}"/><nvpair id="fstype" name="fstype" value="ext4"/>
</instance_attributes><operations>{data}</operations></primitive>
</resources>"""


def test_pacemaker_moves_a_filesystem_from_a_paused_node_with_nobody_typing(reserved):
    san = reserved
    (stack,) = filesystems(san, san.lun)
    for node in san.nodes:
        node.put("/run/agents/fence_enforcer", AGENT, 0o755)
        node.run("mount -t overlay -o ro,lowerdir=/run/agents:/usr/sbin agents /usr/sbin", check=True)
        node.run("""printf '[cluster]\\nview = "pacemaker"\\n' >>/etc/enforcer/enforcer.toml""", check=True)
        restart(san, node)
    pacemaker.start(san.nodes)
    slow = {name: "".join(SLOW.format(name, op) for op in ("start", "stop", "monitor")) for name in ("evict", "data")}
    san.nodes[0].put("/run/resources.xml", RESOURCES.format(stack=stack, **slow))
    san.nodes[0].run(
        "cibadmin -R -o resources -x /run/resources.xml && crm_attribute -n stonith-enabled -v true", 120, check=True
    )

    def mounted(*nodes):
        return [node for node in nodes if node.run(f"mountpoint -q {stack.place}").ok]

    def state():
        return san.nodes[0].run("crm_mon -1", 120).out

    (holder,) = pace.until(240, lambda: mounted(*san.nodes), state, every_s=3)
    (other,) = (node for node in san.nodes if node is not holder)
    holder.run(f"echo synced >{stack.place}/f && sync -f {stack.place}", check=True)
    running, mark = writer(holder, f"{stack.place}/busy", insist=True), san.array.mark()
    pace.until(30, lambda: writers(san, san.lun, mark), "no write")
    with paused(holder):
        pace.until(300, lambda: mounted(other), lambda: other.run("crm_mon -1", 120).out, every_s=3)
        other.run(f"grep -qx synced {stack.place}/f && echo new >{stack.place}/g && sync -f {stack.place}", check=True)
        assert 'status="success"' in other.run("stonith_admin --history '*' --output-as=xml", 120).out
    fails(running)
    assert writers(san, san.lun, mark) == [holder.name, other.name]
