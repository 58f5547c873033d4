# SPDX-License-Identifier: GPL-2.0-or-later
"""Whatever an ordinary user, a container or a dead file server does on node-2, its daemon does its work in time."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

import pytest

from tools.lab import pace
from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways

UNIT_TESTS = Path(__file__).parents[2] / "unit"
ASKED = 6
SOURCES = 70  # more than the daemon has threads
ENDED = (
    "kill $(cat /run/enforcer/enforcerd.lock); while ! flock -n /run/enforcer/enforcerd.lock true; do sleep 0.1; done"
)

# A file server falls silent while one of its files is open for writing.
DEAD_SERVER = f"""
import sys, time
sys.path[:0] = [{str(CHECKOUT)!r}, "/run/tests/unit"]
import lab_dead_server, os
os.makedirs("/run/dead")
server, dead, file = lab_dead_server.begin("/run/dead")
print("silent", flush=True)
time.sleep(3600)
"""
# A user asks as the gate does, by the path and by the number of a filesystem. That keeps a CPU busy, whomever he asks.
USER_ASKS = """
import ctypes, os, threading, time
device = os.stat({of!r}).st_dev
number = os.minor(device) & 0xff | os.major(device) << 8 | (os.minor(device) & ~0xff) << 12
os.nice(19), os.setgid(1000), os.setuid(1000)
libc, seen = ctypes.CDLL(None, use_errno=True), set()
def ask():
    while True:
        try:
            os.getxattr({path!r}, "user.enforcer.ask")
            seen.add("answered")
        except OSError as error:
            seen.add(error.strerror)
        if not libc.syscall(136, number, ctypes.create_string_buffer(64)):  # ustat
            seen.add("answered by number")
for _ in range(8):
    threading.Thread(target=ask, daemon=True).start()
time.sleep(2)
print(seen, flush=True)
time.sleep(3600)
"""
ASKS_THE_DAEMON = USER_ASKS.format(of="/run/enforcer/upcall/served", path="/run/enforcer/upcall/anchor")
ASKS_OTHERS = USER_ASKS.format(of="/run", path="/run")
# Members of the group follow the log, and read nothing.
FOLLOWERS = """
import os, socket, time
os.setgid(1000), os.setuid(1000)
peers = [socket.socket(socket.AF_UNIX) for _ in range(64)]
for peer in peers:
    peer.connect("/run/enforcer/control.sock")
    peer.sendall(b'{"verb": "follow"}\\n')
print("following", flush=True)
time.sleep(3600)
"""


@contextmanager
def going_on(node: Node, program: str, says: str) -> Iterator[None]:
    """A program in the guest that has said this."""
    node.put("/run/beside.py", program.encode())
    running = node.spawn(f"exec {sys.executable} /run/beside.py")
    try:
        pace.until(60, lambda: says in running.output() or not running.runs_after(0), running.output)
        if "ConnectionRefusedError" in running.output():
            raise pace.TooLate(f"the keeper has ended the daemon: {node.run('tail /run/keeper.log').out}")
        assert says in running.output(), running.output()
        yield
    finally:
        running.kill()


@contextmanager
def everything(node: Node) -> Iterator[None]:
    for name in "lab_dead_server.py", "lab_waiting.py":
        node.put(f"/run/tests/unit/{name}", (UNIT_TESTS / name).read_bytes())
    with ExitStack() as stack:
        stack.callback(node.run, "umount -l /run/dead/seen; rm -r /run/dead")
        stack.enter_context(going_on(node, DEAD_SERVER, "silent"))
        sources = node.spawn(
            f"for n in $(seq {SOURCES}); do"
            f" /run/attempt mount /run/dead/seen/disk$n {ways.MOUNT_POINT} ext4 & done; wait"
        )
        stack.callback(sources.kill)
        pace.until(60, lambda: node.run(f"test $(pgrep -xc attempt) = {SOURCES}").ok, "not all sources are asked for")
        stack.enter_context(going_on(node, ASKS_THE_DAEMON, "{'Permission denied'}"))
        node.run("chgrp 1000 /run/enforcer/control.sock", check=True)
        stack.enter_context(going_on(node, FOLLOWERS, "following"))
        yield


def verdict_s(cluster: Cluster, node: Node, dev: str) -> float:
    """How long a refused open waits for its verdict, by the node's own clock."""
    since = cluster.now_ns(node)
    node.run(f"for n in $(seq {ASKED}); do /run/attempt open {dev}; done")

    def refusals() -> list[int]:
        found = [r for r in cluster.new_records(node, since) if (r["kind"], r["effect"]) == ("write-open", "refuse")]
        return [r["latency_us"]["total"] for r in found] if len(found) == ASKED else []

    return median(pace.until(30, refusals, f"{ASKED} refusals are not in the log")) / 1e6


def restart_s(cluster: Cluster, node: Node) -> float:
    began = time.monotonic()
    node.run(ENDED, 60, check=True)
    cluster.start_daemon(node)
    cluster.ready(node)
    return time.monotonic() - began


@pytest.fixture
def refused(story: Story, one: Node, two: Node, cluster: Cluster) -> Iterator[str]:
    """A device that node-1 has mounted, by its name on node-2."""
    story.works(one, f"mount -t ext4 {story.part(one)} {ways.MOUNT_POINT}")
    yield story.part(two)
    story.works(one, f"umount {ways.MOUNT_POINT}")
    cluster.wait_free(one, story.part(one))


def test_with_all_of_it_at_once_verdicts_take_their_usual_time(refused: str, two: Node, cluster: Cluster) -> None:
    with going_on(two, ASKS_OTHERS, "answered by number"):
        verdict = verdict_s(cluster, two, refused)
    with everything(two):
        during = pace.Watch()
        beside = verdict_s(cluster, two, refused)
        assert pace.judged(beside, 3 * verdict + 0.1, during), (beside, verdict)


def test_with_all_of_it_at_once_a_restart_takes_its_usual_time(refused: str, two: Node, cluster: Cluster) -> None:
    with going_on(two, ASKS_OTHERS, "answered by number"):
        restart = restart_s(cluster, two)
    with everything(two):
        during = pace.Watch()
        beside = restart_s(cluster, two)
        assert pace.judged(beside, 2 * restart + 5, during), (beside, restart)
        verdict_s(cluster, two, refused)


def test_root_may_inspect_all_filesystems(story: Story, two: Node) -> None:
    story.works(two, "df")


def test_a_disk_without_its_node_is_used_by_another_node_although_run_is_nodev(
    story: Story, two: Node, cluster: Cluster
) -> None:
    """As systemd mounts /run."""
    dev = two.device(cluster.ext4)
    number = two.run(f"stat -c '0x%t 0x%T' {dev}", check=True).out.strip()
    story.works(two, f"mount -o remount,nodev /run && rm {dev} && mknod /dev/another b {number}")
    try:
        story.works(two, f"mount -t ext4 /dev/another {ways.MOUNT_POINT} && umount {ways.MOUNT_POINT}")
        cluster.wait_free(two, dev)
        assert not two.run("ls -A /dev | grep enforcer").out
    finally:
        story.works(two, f"mknod {dev} b {number}; rm /dev/another; mount -o remount,dev /run")
