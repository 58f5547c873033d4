# SPDX-License-Identifier: GPL-2.0-or-later
"""A real Pacemaker whose only fence device is fence_enforcer. The array's record is the judge."""

from __future__ import annotations

import re
import sys

import pytest
from lab_reserved import fails, filesystems, paused, writer, writers

from enforcer.cli.fence_enforcer.main import METADATA
from tools.lab import pace
from tools.lab.machines.images import CHECKOUT
from tools.lab.san.reserved import ReservedSan
from tools.lab.servers import pacemaker

# Pacemaker gives the metadata a few seconds, and asks again for ever. An emulated Python needs longer to start.
AGENT = f"""#!/bin/sh
told=$(cat)
case $told in *action=metadata*) exec cat /run/agents/metadata.xml ;; esac
cd {CHECKOUT} && echo "$told" | {sys.executable} -m enforcer.cli.fence_enforcer.main "$@"
"""
LOG = "/var/log/pacemaker/pacemaker.log"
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


@pytest.fixture
def san(request):
    """Pacemaker starves an emulated keeper for more than 10 s. Its fencing does not wait for the ttl."""
    with ReservedSan(request.config.getoption("--kernel"), ttl_s=120, save=False) as made:
        yield made


def test_pacemaker_moves_a_filesystem_from_a_paused_node_with_nobody_typing(san):
    (stack,) = filesystems(san, san.lun)
    for node in san.nodes:
        node.put("/run/agents/fence_enforcer", AGENT, 0o755)
        node.put("/run/agents/metadata.xml", METADATA)
        node.run("mount -t overlay -o ro,lowerdir=/run/agents:/usr/sbin agents /usr/sbin", check=True)
    san.let_callers_wait()
    pacemaker.start(san.nodes, nice=15)  # on one emulated CPU, its many programs would starve the daemons
    slow = {name: "".join(SLOW.format(name, op) for op in ("start", "stop", "monitor")) for name in ("evict", "data")}
    san.nodes[0].put("/run/resources.xml", RESOURCES.format(stack=stack, **slow))
    san.nodes[0].run(
        "cibadmin -R -o resources -x /run/resources.xml && crm_attribute -n stonith-enabled -v true", 120, check=True
    )

    def mounted(*nodes):
        for node in nodes:
            assert not node.run(f"grep -q 'Result of start.*: error' {LOG}").ok, state(node)
        return [node for node in nodes if node.run(f"mountpoint -q {stack.place}").ok]

    def state(node):
        logs = f"grep -E 'error|warning' {LOG} | tail; tail /run/enforcerd.log /run/keeper.log"
        return f"{node.run(f'crm_mon -1; {logs}', 120).out}\n{san.records(node)[-3:]}"

    (holder,) = pace.until(240, lambda: mounted(*san.nodes), lambda: state(san.nodes[0]), every_s=5)
    (other,) = (node for node in san.nodes if node is not holder)
    holder.run(f"echo synced >{stack.place}/f && sync -f {stack.place}", check=True)
    running, mark = writer(holder, f"{stack.place}/busy", insist=True), san.array.mark()
    pace.until(30, lambda: writers(san, san.lun, mark), "no write")
    with paused(holder):
        pace.until(300, lambda: mounted(other), lambda: state(other), every_s=5)
        other.run(f"grep -qx synced {stack.place}/f && echo new >{stack.place}/g && sync -f {stack.place}", check=True)
        # The log, because the fencer forgets its history if a busy Pacemaker restarts it.
        said = other.run(f"grep -iE 'fenc|stonith|terminated' {LOG} | grep -E 'notice|warning|error'").out
        assert re.search(r"Peer node-. was terminated", said), said
        assert any(each["kind"] == "evict" for each in san.records(other))
    fails(running)
    assert writers(san, san.lun, mark) == [holder.name, other.name]
