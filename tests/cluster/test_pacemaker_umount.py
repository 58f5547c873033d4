# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer umount`` of a filesystem that a real Pacemaker has mounted."""

from __future__ import annotations

import json
import os
from typing import Any

import pytest
from lab_pacemaker import Lab, LabError, Node, wait_for
from lab_pacemaker_node import PYTHON, ROOT

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="needs root"), pytest.mark.timeout(900)]
PLACE = "/run/lun7"


def umount(node: Node, *words: str) -> dict[str, Any]:
    command = ("env", f"PYTHONPATH={ROOT}", PYTHON, "-m", "enforcer.cli.main", "umount", "--json", *words, PLACE)
    found: dict[str, Any] = json.loads(node.run(*command))
    return found


def is_mounted(node: Node) -> bool:
    return f" {PLACE} " in node.run("cat", "/proc/self/mountinfo")


@pytest.fixture
def active(three_nodes: Lab) -> Node:
    """Where the filesystem is mounted."""
    wait_for("the resource is started", three_nodes.active)
    wait_for("nothing is under way", lambda: three_nodes.settled(three_nodes.nodes[0]))
    return three_nodes.node(three_nodes.active())


def test_pacemaker_stops_its_own_resource_and_says_before_what_will_come_of_it(three_nodes: Lab, active: Node) -> None:
    plan = umount(active, "--plan")
    assert {step["command"][0] for step in plan["steps"]} == {"crm_resource"}
    assert plan["steps"][-1]["affects"] == [f"Pacemaker: stop fs_lun7 ({active.name})"]
    done = umount(active, f"--confirm={plan['digest']}")
    assert done["outcome"]["unmounted"] and not is_mounted(active)
    assert three_nodes.instance(active)[0] == "Stopped"
    for command in done["outcome"]["left"]:
        active.run("sh", "-c", command)  # as an administrator would paste it
    assert three_nodes.instance(active)[0] == "Started"


def test_with_migrate_it_runs_on_another_node(three_nodes: Lab, active: Node) -> None:
    plan = umount(active, "--plan", "--migrate")
    (said,) = plan["steps"][-1]["affects"]
    assert said.startswith(f"Pacemaker: move fs_lun7 ({active.name} to ")
    done = umount(active, "--migrate", f"--confirm={plan['digest']}")
    assert done["outcome"]["unmounted"] and not is_mounted(active)
    other = three_nodes.node(three_nodes.active())
    assert other is not active and is_mounted(other)
    for command in done["outcome"]["left"]:
        active.run("sh", "-c", command)
    assert "cli-ban" not in active.run("cibadmin", "--query", "--scope=constraints")


def test_a_plain_umount_has_it_run_on_another_node_if_a_rule_says_so(three_nodes: Lab, active: Node) -> None:
    """And nothing comes back behind the administrator."""
    found = json.loads(active.run("env", *three_nodes.python("plain_umount.py"), PLACE, "migrate"))
    assert found["gone"] and not found["said"]["in_the_way"], found
    wait_for("it runs elsewhere", lambda: three_nodes.active() not in ("", active.name))
    other = three_nodes.node(three_nodes.active())
    wait_for("nothing is under way", lambda: three_nodes.settled(other))
    assert is_mounted(other) and not is_mounted(active)
    for command in found["said"]["left"]:
        active.run("sh", "-c", command)


def test_a_blocking_program_is_not_left_to_pacemaker(active: Node) -> None:
    """Its agent would kill it."""
    child = active.start("sh", "-c", f"cd {PLACE} && exec sleep 1000")
    wait_for("the program is there", lambda: umount(active, "--plan")["in_the_way"])
    plan = umount(active, "--plan")
    with pytest.raises(LabError, match="no step can stop"):
        umount(active, f"--confirm={plan['digest']}")
    assert is_mounted(active)
    child.kill()
    child.wait()
