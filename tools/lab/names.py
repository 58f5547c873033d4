# SPDX-License-Identifier: GPL-2.0-or-later
"""A node of the lab under another name: renamed, or as a clone of the other node."""

from __future__ import annotations

from tools.lab.cluster import BOOTS, Cluster
from tools.lab.machines.vm import Node

STOP_KEEPER = "kill $(pgrep -f '[e]nforcer.keeper.main'); flock /run/enforcer/keeper.lock true"


def restart_as(cluster: Cluster, node: Node, name: str, *, clone_of: Node | None = None) -> None:
    """Start the node's daemons again under a name, and wait until it can get leases. Raises CommandFailed.

    A clone knows the boots of its original, as with a copy of the state directory, and keeps its own hardware.
    """
    cluster.stop_daemon(node)
    cluster.restarts.expect(node, "keeper")
    node.run(f"{STOP_KEEPER}; sed -i 's/^name = .*/name = \"{name}\"/' /etc/enforcer/enforcer.toml", 120, check=True)
    if clone_of is not None:
        node.put(BOOTS, clone_of.get(BOOTS), 0o600)
    cluster.ready(node, 180, daemon=cluster.start(node))
