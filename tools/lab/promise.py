# SPDX-License-Identifier: GPL-2.0-or-later
"""A node of the lab that promises to cut itself off, so that others may take over by time."""

from __future__ import annotations

import time

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.machines.vm import CommandFailed, Node

CUT = '[lost]\nhypervisor_pauses = "no"\ncut = "6s"\n'


def promise(node: Node, cluster: Cluster, timeout_s: float = 20, *, section: str = CUT) -> None:
    """From the next lease on, until the node boots again. Raises CommandFailed.

    It is a virtual machine, of which the settings say that nobody pauses it. ``section`` is their ``[lost]``.
    """
    text = node.get("/etc/enforcer/enforcer.toml").decode()
    node.put("/etc/enforcer/enforcer.toml", text.replace("[lost]\n", section))
    node.spawn("exec /bin/bash /run/start-revoker")
    node.run("kill $(pgrep -f '[e]nforcer.keeper.main'); sleep 0.3", check=True)
    node.spawn("exec /bin/bash /run/start-keeper")
    limit = pace.Limit(timeout_s)
    while (lost := cluster.ask(node, "status")["lost"])["guarantee"] != "cut":
        if limit.over():
            raise CommandFailed(f"{node.name} promises no cut: {lost}")
        time.sleep(0.3)
