# SPDX-License-Identifier: GPL-2.0-or-later
"""What the commands print on a node with a real store. The node has no kernel, and one guarded disk, sdb."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import lab_node
import pytest
from lab_cluster import Node

from enforcer.cli.main import main
from enforcer.cluster.view import NoCluster
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.mounts.cluster_mounts import ClusterMounts
from enforcer.daemon.status.layers_verb import LayersVerb
from enforcer.daemon.status.own_devices import OwnDevices
from enforcer.daemon.status.readers import LayerReader
from enforcer.daemon.status.verbs import WhoVerb
from enforcer.frontend.control_client import ControlClient
from tools.rig.rounds import no_mount_points

_ALL_CLEAR = (
    "free",
    "not leased",
    "no leases",
    "0 leases",
    "layers agree",
    "nothing is mounted\n",
    "no node has",
    "holds no lease",
)


async def answers(node: Node, place: Path, state: StoreHealth) -> dict[str, Any]:
    """Ask the daemon's verbs all at once, so that a silent store is waited for only once."""
    machine = lab_node.Node(place / "root")
    machine.add(lab_node.disk(lab_node.SECOND, "sdb", lab_node.B))
    machine.build()
    idle: Any = SimpleNamespace(left_s=lambda: None, known=(), current=tuple)  # no session, conflict or mount
    own = OwnDevices(machine.devices, machine.leases, machine.tables, idle, node.holder.node)
    writers = machine.round_parts().health_report().unguarded_writers
    with contextlib.closing(LayerReader(node.holder.node, machine.disks)) as looking:
        who, layers, mounts = await asyncio.gather(
            WhoVerb(
                node.holder,
                own,
                node.store,
                NoCluster(),
                idle,
                state=state,
                unguarded_writers=writers,
                places=no_mount_points,
            ).answer({}),
            LayersVerb(own, node.store, NoCluster(), idle, looking, places=no_mount_points).answer(
                {"devices": [str(lab_node.SECOND)]}
            ),
            ClusterMounts(node.holder, node.store, idle, state).answer({}),
        )
    return {"who": who, "layers": layers, "cluster-mounts": mounts, "status": {"node": node.holder.node}}


def typed(told: dict[str, Any], command: str) -> str:
    """Run a command against these answers, and return all that it prints."""
    said = io.StringIO()
    with pytest.MonkeyPatch.context() as patch, contextlib.redirect_stdout(said), contextlib.redirect_stderr(said):
        patch.setattr(ControlClient, "ask", lambda _, verb, *__: json.loads(json.dumps(told.get(verb, {}))))
        patch.setenv("COLUMNS", "1000")  # a path stays in one piece
        main(command.split())
    print(f"# enforcer {command}\n{said.getvalue()}")  # for the report of a failure
    return said.getvalue()


def assert_nothing_looks_free(told: dict[str, Any], place: Path) -> None:
    """No screen gives the all-clear, and each names the store as the reason."""
    (place / "audit.log").touch()
    commands = ["who", "who -v", "who sdb", "who /srv", "fence confirm node-1", f"top --file {place}/audit.log"]
    commands += ["who --cluster", "who --cluster wwn-b"] if told["cluster-mounts"]["trouble"] else []
    screens = {command: typed(told, command).replace(str(place), "") for command in commands}
    wrong = [(command, words) for command, said in screens.items() for words in _ALL_CLEAR if words in said]
    assert not wrong, wrong
    assert all("store" in screens[command] for command in commands if command.startswith("who"))
    for command in ("who --json", "who sdb --json"):
        data = json.loads(typed(told, command))
        assert [device["state"] for device in data["devices"]] == ["unknown"]
        assert data["doubt"] in data["disagreements"] and data.get("trouble", "") == told["who"]["trouble"]
