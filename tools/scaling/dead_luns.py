# SPDX-License-Identifier: GPL-2.0-or-later
"""The time of a first mount on a healthy LUN while callers wait for dead ones, beside its usual time.

python -m tools.scaling.dead_luns [LUNS]

The dead LUNs are multipath maps on iSCSI that queue for ever, and the healthy one is an NVMe namespace.
"""

from __future__ import annotations

import sys
import time
from statistics import median

from tools.lab import pace
from tools.lab.san.cluster import San
from tools.lab.san.fabric import ISCSI
from tools.lab.san.stacks import Layer, Stack
from tools.lab.vm import Node

LUNS, ROUNDS = 100, 15
SETTLE_S = 30  # the callers have all been heard by then
_CALLERS = """
import ctypes, sys, threading
def call(device):
    while True:
        ctypes.CDLL(None).mount(device.encode(), b"/run/m", b"ext4", 0, None)
for device in sys.argv[1:]:
    threading.Thread(target=call, args=(device,)).start()
"""
_SLOW_CALLERS = """sed -i 's/^deadline = .*/deadline = "30s"/' /run/policy.d/*.toml"""


def mount_s(san: San, node: Node, stack: Stack) -> float:
    """Take the median by the node's own clock. The lease is free before each mount."""
    took = []
    for _ in range(ROUNDS):
        timed = f"echo $EPOCHREALTIME && {stack.mount} && echo $EPOCHREALTIME && {stack.umount}"
        began, ended = map(float, node.run(timed, 300, check=True).out.split())
        took.append(ended - began)
        san.wait_unleased(stack.volume)
        time.sleep(1)
    return median(took)


def _maps(san: San, node: Node, count: int) -> list[str]:
    """Show the node so many LUNs, by one portal."""
    initiator = san.initiators[node]
    initiator.configure("overrides {\n no_path_retry queue\n}\n")
    initiator.logout(ISCSI, 2, 3)
    volumes = [san.array.create(f"dead{number}", ISCSI, 16) for number in range(count)]
    for number, volume in enumerate(volumes, 1):
        san.array.map(volume, number, portals=(1,))
    maps = [initiator.device(volume) for volume in volumes]
    node.run("iscsiadm -m session --rescan && udevadm settle -t 1200", 1500, check=True)
    pace.until(600, lambda: node.run(f"udevadm settle && ls {' '.join(maps)}", 180).ok, "maps are missing", every_s=5)
    return maps


def _paths_left(node: Node) -> int:
    return node.run("multipathd show paths raw format %t", 120).out.split().count("active")


def main() -> None:
    count = int(sys.argv[1]) if sys.argv[1:] else LUNS
    with San(say=print) as san:
        node, healthy = san.nodes[0], Stack(Layer.BARE, san.namespace)
        healthy.make(san)
        san.initiators[san.nodes[1]].logout(ISCSI)
        node.run(f"{_SLOW_CALLERS} && {san.cli('policy reload')}", check=True)
        maps = _maps(san, node, count)
        usual_s = mount_s(san, node, healthy)
        print("| the other LUNs | callers at the gate | first mount | ratio |\n|---|---|---|---|", flush=True)
        print(f"| healthy | 0 | {usual_s:.2f} s | 1 |", flush=True)

        def measure(state: str) -> None:
            time.sleep(SETTLE_S)
            waiting, took_s = san.ask(node, "status")["counters"]["waiting"], mount_s(san, node, healthy)
            print(f"| {state} | {waiting} | {took_s:.2f} s | {took_s / usual_s:.2f} |", flush=True)

        san.array.portal(ISCSI, 1, on=False)
        node.put("/run/callers.py", _CALLERS)
        node.spawn(f"exec python3 /run/callers.py {' '.join(maps)}")
        measure("have just fallen silent")
        pace.until(600, lambda: not _paths_left(node), "multipathd still has paths", every_s=5)
        measure("have no path")


if __name__ == "__main__":
    main()
