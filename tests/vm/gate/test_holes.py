# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer selftest`` finds the right hole if a program is gone."""

from __future__ import annotations

import sys

import pytest

from tools.lab import variants
from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.machines.vm import Node

pytestmark = pytest.mark.disruptive
PINS = "/sys/fs/bpf/enforcer"
OPENS = {"open for writing", "open exclusively", "open for ioctls", "open, 32-bit", "open by io_uring", "swapon"}
CREATES = {"fsconfig create", "fsconfig create exclusive", "fsmount into a namespace"}
ROWS = {
    "gate_sb_mount": {"mount(2)", "mount(2), read-only", "mount(2), 32-bit"},
    "gate_sb_alloc": CREATES,
    "gate_file_open": OPENS,
    "gate_file_ioctl": {"loop device", "device-mapper table", "partition resize"},
    "gate_file_ioctl_compat": {"loop device, 32-bit"},
    "guard_device": CREATES | {"md array member"},
    "check_kern_mount": {"fsconfig joins a mount"},
    "check_remount": {"fsconfig reconfigure", "remount read-write"},
    "check_move_mount": {"open_tree and move_mount"},
}
ATTACH_AGAIN = """
import ctypes, os
bpf = ctypes.CDLL("libbpf.so.1")
program = bpf.bpf_obj_get(f"{pins}/programs/{name}".encode())
place, kind = (os.open("/sys/fs/cgroup", os.O_RDONLY), 6) if name == "guard_device" else (0, 27)
link = bpf.bpf_link_create(program, place, kind, None)
result = bpf.bpf_obj_pin(link, f"{pins}/links/{name}".encode())
os.close(link), os.close(program)
"""


@pytest.fixture(scope="module")
def restarted(cluster: Cluster) -> Node:
    """A daemon that has adopted the gate holds no links, so a program goes with its pin."""
    node = cluster.nodes[0]
    cluster.stop_daemon(node)
    cluster.ready(node, daemon=cluster.start_daemon(node))
    return node


@pytest.mark.parametrize("program", ROWS)
def test_without_one_program_the_right_rows_fail(cluster: Cluster, restarted: Node, program: str) -> None:
    restarted.run(f"rm {PINS}/links/{program}", check=True)
    code, found = cluster.selftest(restarted)
    assert restarted.py(ATTACH_AGAIN, pins=PINS, name=program) == 0
    assert {row["way"] for row in found["ways"]} == set().union(*ROWS.values())
    present = {row["way"] for row in found["ways"] if row["present"]}
    assert {row["way"] for row in found["ways"] if not row["ok"]} == ROWS[program] & present
    assert (code, found["detached"]) == (1, [program])


def test_with_an_object_that_lacks_a_program_the_daemon_names_the_hole_and_is_not_ready(
    cluster: Cluster, restarted: Node
) -> None:
    variants.use(restarted, variants.without("gate_file_open"))
    cluster.stop_daemon(restarted)
    daemon = f"cd {CHECKOUT}; {sys.executable} -m enforcer.daemon.main"
    upgrade = restarted.run(daemon, 180)
    assert upgrade.rc == 5 and "gate_file_open" in upgrade.err, upgrade
    assert restarted.run(f"/run/attempt open {restarted.device(cluster.xfs)}").rc == 1, "the whole gate stays in force"
    first = restarted.run(f"{daemon} --detach; {daemon}", 180)
    assert first.rc == 5 and "open for writing is not judged" in first.err and "ready" not in first.err, first
