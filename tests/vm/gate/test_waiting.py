# SPDX-License-Identifier: GPL-2.0-or-later
"""Callers that wait in the kernel: they can always be ended, and they always get an answer."""

from __future__ import annotations

import time

import pytest

from tools.bench import takeovers
from tools.lab import pace
from tools.lab.cluster import PATIENCE, Cluster
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways
from tools.test.at_end import Keep

RULES = "/run/policy.d/10-san.toml"
SIGNALLED = """
import os, signal, time
child = os.fork()
if not child:
    os.execv("/run/attempt", ["attempt", "mount", dev, "/run/m", "xfs"])
time.sleep(1.5)
state = open(f"/proc/{child}/stat").read().rpartition(")")[2].split()[0]
began = time.monotonic()
os.kill(child, number)
_, status = os.waitpid(child, 0)
result = [state, os.WTERMSIG(status) if os.WIFSIGNALED(status) else -os.WEXITSTATUS(status), time.monotonic() - began]
"""

# All begin at once, when their input ends. The first waiters keep an emulated CPU busy with the daemon, so one fork
# after the other would take longer than the rule lets them wait.
CROWD = """
import os, signal, time
start, go = os.pipe()
ready, tell = os.pipe()
children = []
for _ in range(32):
    child = os.fork()
    if not child:
        os.dup2(start, 0)
        os.dup2(tell, 1)
        os.execv("/bin/sh", ["sh", "-c", 'echo; read end; exec /run/attempt mount "$0" /run/m xfs >/dev/null', dev])
    children.append(child)
    os.read(ready, 1)
os.close(go)
states = []
for _ in range(80):
    states = [open(f"/proc/{c}/stat").read().rpartition(")")[2].split()[0] for c in children]
    wchans = [open(f"/proc/{c}/wchan").read() for c in children]
    if all("request_wait_answer" in w or "fuse" in w for w in wchans):
        break
    time.sleep(0.1)
time.sleep(0.3)
states = [open(f"/proc/{c}/stat").read().rpartition(")")[2].split()[0] for c in children]
daemon = int(open("/run/enforcer/enforcerd.lock").read())
began = time.monotonic()
os.kill(daemon, signal.SIGKILL)
ends = {}
while len(ends) < len(children) and time.monotonic() - began < 20:
    for c in set(children) - set(ends):
        pid, status = os.waitpid(c, os.WNOHANG)
        if pid:
            ends[pid] = os.WEXITSTATUS(status)
    time.sleep(0.01)
seconds = time.monotonic() - began
result = [sorted(set(states)), sorted(set(wchans)), sorted(ends.values()), seconds]
"""


@pytest.mark.parametrize("number", [15, 9], ids=["SIGTERM", "SIGKILL"])
def test_a_waiting_mount_ends_within_a_second_of_a_signal(held: str, two: Node, cluster: Cluster, number: int) -> None:
    before = cluster.now_ns(two)
    during = pace.Watch()
    state, ended_by, seconds = two.py(SIGNALLED, 60, dev=held, number=number)
    assert state == "S"
    assert ended_by == number
    assert pace.judged(seconds, 1.0, during)
    record = cluster.only_record(two, before, timeout_s=20)
    assert record["source"] == "caller-gone", record


def test_a_mount_that_waits_gets_the_device_when_it_becomes_free(
    story: Story, one: Node, two: Node, cluster: Cluster
) -> None:
    story.works(one, f"mount -t xfs {one.device(cluster.xfs)} {ways.MOUNT_POINT}")
    waiting = two.spawn(f"exec mount -t xfs {two.device(cluster.xfs)} {ways.MOUNT_POINT}")
    assert waiting.runs_after(1.5)
    story.works(one, f"umount {ways.MOUNT_POINT}")
    assert waiting.wait(20) == 0, waiting.output()
    story.works(two, f"umount {ways.MOUNT_POINT}")
    cluster.wait_free(two, two.device(cluster.xfs))


def test_a_takeover_after_a_clean_release_takes_less_than_a_second(
    story: Story, one: Node, two: Node, cluster: Cluster, taken: Keep
) -> None:
    """From the end of umount(8) on node-1 to the end of the mount(8) on node-2 that waited for it."""
    took_s, during = [], pace.Watch()
    for _ in range(3):
        story.works(one, f"mount -t xfs {one.device(cluster.xfs)} {ways.MOUNT_POINT}")
        waiting = two.spawn(f"exec mount -t xfs {two.device(cluster.xfs)} {ways.MOUNT_POINT}")
        assert waiting.runs_after(1.5)
        story.works(one, f"umount {ways.MOUNT_POINT}")
        began = time.monotonic()
        assert waiting.wait(20) == 0, waiting.output()
        took_s.append(time.monotonic() - began)
        story.works(two, f"umount {ways.MOUNT_POINT}")
        cluster.wait_free(two, two.device(cluster.xfs))
    taken([takeovers.released(min(took_s), "end of umount(8) on node-1 to end of a waiting mount(8), least of 3")])
    assert pace.judged(min(took_s), 1.0, during), took_s  # an emulated CPU may take its time once


def test_thirty_two_waiters_are_answered_within_two_seconds_of_the_daemons_death(
    held: str, two: Node, cluster: Cluster
) -> None:
    # An emulated CPU can need the usual 12 s to get all of them waiting, and the first would then be refused.
    two.put(RULES, cluster.policy.replace(PATIENCE, 'wait = "28s"\n').replace('deadline = "15s"', 'deadline = "30s"'))
    assert "generation" in cluster.ask(two, "policy-reload")
    two.put(RULES, cluster.policy)  # for the next daemon
    before = cluster.now_ns(two)
    during = pace.Watch()
    states, wchans, ends, seconds = two.py(CROWD, 90, dev=held)
    cluster.start_daemon(two)
    cluster.ready(two)
    assert wchans == ["request_wait_answer"], "all of them must have been waiting"
    assert "D" not in states, "a waiter must not be uninterruptible"
    assert ends == [1] * 32, "each must be refused with EBUSY"
    assert pace.judged(seconds, 2.0, during)
    records = cluster.new_records(two, before, least=32, timeout_s=20)
    others = [(r["reason"], r.get("latency_us")) for r in records if r["source"] != "fail-mode"]
    assert (len(records), others) == (32, [])
