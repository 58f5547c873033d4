# SPDX-License-Identifier: GPL-2.0-or-later
"""Slips of root do not take the gate out of force, and ``enforcer unlock`` permits them for a while."""

from __future__ import annotations

import sys

import pytest

from tools.lab import pace
from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.machines.vm import Node

pytestmark = pytest.mark.disruptive

PINS, DAEMON = "/sys/fs/bpf/enforcer", "$(cat /run/enforcer/enforcerd.lock)"


def python(call: str) -> str:
    library = "import ctypes, os; c = ctypes.CDLL('libbpf.so.1', use_errno=True)"
    return f'python3 -S -c "{library}\nif {call} < 0: raise SystemExit(os.strerror(ctypes.get_errno()))"'


SLIPS = {
    "rm -r": f"rm -r {PINS}",
    "mv": f"mv {PINS} /sys/fs/bpf/other",
    "mv a link": f"mv {PINS}/links/gate_file_open /sys/fs/bpf/other",
    "umount bpffs": python("c.umount2(b'/sys/fs/bpf', 2)"),
    "umount the upcall": python("c.umount2(b'/run/enforcer/upcall/served', 2)"),
    "write a table": python(f"c.bpf_map_update_elem(c.bpf_obj_get(b'{PINS}/maps/config'), bytes(4), bytes(64), 0)"),
    "detach a link": python(f"c.bpf_link_detach(c.bpf_obj_get(b'{PINS}/links/guard_device'))"),
    "kill the daemon": f"kill -KILL {DAEMON}",
    "kill the anchor": f"kill -KILL $(pgrep -P {DAEMON})",
    "stop the keeper": "kill -STOP $(pgrep -f '[e]nforcer.keeper.main')",
    "a debugger": python(f"c.ptrace(16, {DAEMON}, 0, 0)"),
    "the tracing switch": "/bin/echo 0 > /proc/sys/kernel/ftrace_enabled",
}
MOVE_AND_BACK = f"mv {PINS}/programs/note_param /sys/fs/bpf/x && mv /sys/fs/bpf/x {PINS}/programs/note_param"


@pytest.fixture(scope="module")
def node(cluster: Cluster) -> Node:
    one = cluster.nodes[0]
    one.run("sed -i /^protect/d /etc/enforcer/enforcer.toml", check=True)
    cluster.stop_daemon(one)
    cluster.ready(one, daemon=cluster.start_daemon(one))
    return one


def notes(cluster: Cluster, node: Node, kind: str) -> list[str]:
    return [record["reason"] for record in cluster.records(node) if record["kind"] == kind]


@pytest.mark.parametrize("slip", SLIPS)
def test_it_is_refused_and_recorded(cluster: Cluster, node: Node, slip: str) -> None:
    before = len(notes(cluster, node, "protected"))
    done = node.run(SLIPS[slip])
    assert done.rc and "not permitted" in done.err, done
    pace.until(10, lambda: len(notes(cluster, node, "protected")) > before, "no record")


def test_the_revoker_is_protected_once_it_runs_and_outlives_sighup(node: Node) -> None:
    revoker = node.spawn("exec /bin/bash /run/start-revoker")
    signal = "kill -WINCH $(pgrep -f '[e]nforcer.revoker.main')"  # it does no harm while it still gets through
    pace.until(60, lambda: "not permitted" in node.run(signal).err, lambda: node.run("tail /run/*.log").out, every_s=1)
    revoker.kill("HUP")
    assert revoker.wait(1) != 128 + 1


def test_an_umount_that_would_propagate_to_the_pins_fails(node: Node) -> None:
    node.run("mount --make-rshared /sys && mkdir /run/sys && mount --rbind /sys /run/sys", check=True)
    assert "busy" in node.run("umount /run/sys/fs/bpf").err
    node.run(f"mount --make-rslave /run/sys && umount -R /run/sys && test -e {PINS}", check=True)


def test_what_is_not_ours_is_left_alone(node: Node) -> None:
    node.run("mkdir /sys/fs/bpf/a && mv /sys/fs/bpf/a /sys/fs/bpf/b && rmdir /sys/fs/bpf/b", check=True)
    node.run("unshare -m umount -l /sys/fs/bpf /run/enforcer/upcall/served", check=True)
    node.run("sysctl kernel.ftrace_enabled=1 vm.swappiness=0", check=True)
    node.run(f"kill -HUP {DAEMON} && ls -l /proc/{DAEMON}/exe", check=True)


def test_an_unlock_needs_no_daemon_ends_by_itself_and_is_recorded(cluster: Cluster, node: Node) -> None:
    cluster.stop_daemon(node)
    assert not node.run(MOVE_AND_BACK).ok
    node.run(f"{cluster.cli('unlock')} && {MOVE_AND_BACK}", check=True)
    node.run(f"{cluster.cli('unlock --minutes 0.01')} && sleep 1", check=True)
    assert not node.run(MOVE_AND_BACK).ok
    cluster.ready(node, daemon=cluster.start_daemon(node))
    assert [note.partition("protection ")[2] for note in notes(cluster, node, "unlock")] == [
        "off for 600 s",
        "off for 1 s",
    ]
    assert cluster.ask(node, "status")["kernel"]["protected"]


def test_the_keeper_may_end_a_daemon_that_hangs(cluster: Cluster, node: Node) -> None:
    hung = node.run(f"echo {DAEMON}").out.strip()
    node.run(f"cd /sys/fs/cgroup; mkdir cold; echo {hung} > cold/cgroup.procs; echo 1 > cold/cgroup.freeze", check=True)
    pace.until(90, lambda: node.run(f"echo {DAEMON}").out.strip() != hung, "it is not restarted", every_s=1)
    cluster.ready(node)


def test_detach_still_ends_enforcement(cluster: Cluster, node: Node) -> None:
    cluster.stop_daemon(node)
    node.run(f"cd {CHECKOUT}; {sys.executable} -m enforcer.daemon.main --detach", check=True)
    node.run(f"test ! -e {PINS} && /run/attempt open {node.device(cluster.ext4)}", check=True)
