# SPDX-License-Identifier: GPL-2.0-or-later
"""Steps that the cases about reservations have in common."""

from __future__ import annotations

import contextlib
import sys

from lab_paths import restart, works

from tools.lab import pace
from tools.lab.machines.images import CHECKOUT
from tools.lab.san.stacks import Layer, Stack

# It writes past the cache. With "insist" it goes on after an error, as a careless program does.
WRITER = """
import mmap, os, sys, time
file, block = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT | os.O_DIRECT | os.O_DSYNC), mmap.mmap(-1, 4096)
while True:
    try:
        os.pwrite(file, block, 0)
        print("written", flush=True)
    except OSError as error:
        print("failed", error.errno, flush=True)
        if "insist" not in sys.argv:
            sys.exit(1)
    time.sleep(0.3)
"""
# The daemon, which stands still where a file /run/stop-before-NAME or /run/stop-after-NAME says so.
STOPPING = """
import os, sys, time
from enforcer.daemon.main import main
from enforcer.storage.reservations.commands import NvmePort, ScsiPort
from enforcer.daemon.reservations.map_paths import MapPaths

def stop(at):
    try:
        os.rename(f"/run/stop-{at}", "/run/stopped")
    except FileNotFoundError:
        return
    while os.path.exists("/run/stopped"):
        time.sleep(0.05)

def stopping(plain):
    def command(*arguments, **more):
        stop(f"before-{plain.__name__}")
        answer = plain(*arguments, **more)
        stop(f"after-{plain.__name__}")
        return answer
    return command

async def admit(*arguments, plain=MapPaths._admit):
    answer = await plain(*arguments)
    stop("after-admit")
    return answer

for port in (NvmePort, ScsiPort):
    for name in ("abilities", "register", "reserve", "preempt"):
        setattr(port, name, stopping(getattr(port, name)))
MapPaths._admit = admit
sys.exit(main())
"""


def filesystems(san, *volumes):
    """Make ext4 on each of these volumes, or on both."""
    stacks = [Stack(Layer.BARE, volume) for volume in volumes or (san.lun, san.namespace)]
    works(san, san.nodes[0], " && ".join(f"mkfs.ext4 -qF -E lazy_itable_init=0,nodiscard {s.device}" for s in stacks))
    for stack in stacks:
        san.wait_unleased(stack.volume)
    return stacks


def writer(node, path, *, insist=False):
    """Start a writer, and wait for its first write."""
    node.put("/run/writer.py", WRITER)
    running = node.spawn(f"exec {sys.executable} -IS /run/writer.py {path} {'insist' * insist}")
    writes_on(running)
    return running


def writes_on(running):
    """Wait for two more writes. None has failed so far."""
    before = running.output().count("written")
    pace.until(30, lambda: (said := running.output()).count("written") > before + 1 or "fail" in said, running.output)
    assert "failed" not in running.output(), running.output()


def fails(running):
    pace.until(60, lambda: "failed" in running.output(), "the writer has got no error")


def end(running):
    running.kill()
    assert running.wait(60) is not None


@contextlib.contextmanager
def paused(node):
    node.pause()
    try:
        yield
    finally:
        node.resume()


def taken_over(san, node, command):
    """Repeat a command until the other node's session is over. Nobody confirms anything."""
    pace.until(san.ttl_s + 30, lambda: node.run(command, 120).ok, lambda: san.records(node)[-1], every_s=1)


def opens(device):
    """A command that takes the lease of a device, and writes its first block."""
    return f"dd if=/dev/urandom of={device} bs=4k count=1 oflag=direct conv=notrunc status=none"


def writers(san, volume, since=0):
    """The nodes that have written to a volume, in the order of their turns."""
    nodes = [write.node for write in san.array.writes(volume, since=since)]
    return [node for node, before in zip(nodes, [None, *nodes], strict=False) if node != before]


def guarantees(san, volume):
    return sorted(record.value["guarantee"] for record in san.leases_on(volume).values())


def roles(san, volume):
    return {member["node"]: member["role"] for member in san.roster(volume)}


def alarms(san, node):
    return [record["reason"] for record in san.records(node) if record.get("kind") == "alarm"]


def unreserved(san, node):
    """The reasons for which a node has used a LUN without a reservation."""
    return "; ".join(record["reason"] for record in san.records(node) if record.get("kind") == "unreserved")


def nothing_left(san, volume, node):
    """Wait until a volume has no lease, no roster and no key."""
    san.wait_unleased(volume)
    pace.until(40, lambda: not san.roster(volume), lambda: san.roster(volume))
    pace.until(40, lambda: not san.reserved(node, volume).keys, lambda: san.reserved(node, volume), every_s=1)
    assert san.reserved(node, volume).type is None


def can_stop(san, node):
    """Give a node the daemon that :func:`stop_at` needs."""
    other_daemon(san, node, STOPPING)


def other_daemon(san, node, program):
    """Start a Python program in the place of a node's daemon."""
    node.put("/run/changed.py", program)
    start = f"cd {CHECKOUT}; PYTHONPATH=. exec {sys.executable} /run/changed.py >>/run/enforcerd.log 2>&1 </dev/null"
    node.put("/run/start-enforcerd", start, 0o755)
    restart(san, node)


def stop_at(node, step, command):
    """Start a command, and return when the daemon stands at the step."""
    node.put(f"/run/stop-{step}", "")
    running = node.spawn(command)
    pace.until(60, lambda: node.ask({"texts": "/run/stopped"}, 60)["texts"], f"no stop {step}", every_s=0.05)
    return running


def go_on(node):
    node.run("rm /run/stopped", check=True)
