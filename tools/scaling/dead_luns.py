# SPDX-License-Identifier: GPL-2.0-or-later
"""The time of a first mount on a healthy LUN while callers wait for dead ones, beside its usual time.

python -m tools.scaling.dead_luns [LUNS]

The dead LUNs are multipath maps on iSCSI that queue for ever, and the healthy one is an NVMe namespace.
"""

from __future__ import annotations

import sys
import time
from statistics import median
from typing import NamedTuple

from tools.lab import pace
from tools.lab.machines.vm import Node
from tools.lab.san.cluster import San
from tools.lab.san.fabric import ISCSI
from tools.lab.san.stacks import Layer, Stack

LUNS, ROUNDS = 100, 25
SETTLE_S = 30  # udev, multipathd and the daemon have taken in a change of all LUNs by then
_CALLERS = """
import ctypes, sys, threading
def call(device):
    while True:
        ctypes.CDLL(None).mount(device.encode(), b"/run/m", b"ext4", 0, None)
for device in sys.argv[1:]:
    threading.Thread(target=call, args=(device,)).start()
"""
# On an emulated CPU, the programs of these rules take seconds for each LUN.
_LESS_UDEV = "mkdir -p /run/udev/rules.d; touch /run/udev/rules.d/{55-scsi-sg3_id,60-kpartx}.rules; udevadm control -R"
_LOCK = "/run/enforcer/enforcerd.lock"  # holds the pid
_SLOW_CALLERS = """sed -i 's/^deadline = .*/deadline = "30s"/' /run/policy.d/*.toml"""


class Mounts(NamedTuple):
    took_s: list[float]  # by the node's own clock
    waiting: list[int]  # callers at the gate after each


def mounts_of(san: San, node: Node, stack: Stack) -> Mounts:
    """Time some mounts. The lease is free before each."""
    mounts = Mounts([], [])
    for _ in range(ROUNDS):
        timed = f"echo $EPOCHREALTIME && {stack.mount} && echo $EPOCHREALTIME && {stack.umount}"
        done = node.run(timed, 300)
        if not done.ok:
            reasons = [r["reason"] for r in san.records(node) if r.get("target") == stack.place][-1:]
            sys.exit(f"The healthy LUN cannot be used: {done}; {reasons}")
        began, ended = map(float, done.out.split())
        mounts.took_s.append(ended - began)
        mounts.waiting.append(san.ask(node, "status")["counters"]["waiting"])
        san.wait_unleased(stack.volume)
        time.sleep(1)
    return mounts


def _maps(san: San, node: Node, count: int) -> list[str]:
    """Show the node so many LUNs, by one portal."""
    initiator = san.initiators[node]
    initiator.configure("overrides {\n no_path_retry queue\n}\n")
    initiator.logout(ISCSI, 2, 3)
    node.run(_LESS_UDEV, check=True)
    volumes = [san.array.create(f"dead{number}", ISCSI, 16) for number in range(count)]
    for number, volume in enumerate(volumes, 1):
        san.array.map(volume, number, portals=(1,))
    maps = [initiator.device(volume) for volume in volumes]
    node.run("iscsiadm -m session --rescan && udevadm settle -t 1200", 1500, check=True)
    pace.until(600, lambda: node.run(f"udevadm settle && ls {' '.join(maps)}", 180).ok, "maps are missing", every_s=5)
    return maps


def _paths_left(node: Node) -> int:
    return node.run("multipathd show paths raw format %t", 120, check=True).out.split().count("active")


def _row(state: str, mounts: Mounts, usual: Mounts) -> None:
    took_s, waiting = median(mounts.took_s), f"{min(mounts.waiting)} to {max(mounts.waiting)}"
    ratio = took_s / median(usual.took_s)
    print(f"| {state} | {waiting} | {took_s:.2f} s | {max(mounts.took_s):.2f} s | {ratio:.2f} |", flush=True)


def main() -> None:
    count = int(sys.argv[1]) if sys.argv[1:] else LUNS
    with San(say=print, save=False) as san:
        node, healthy = san.nodes[0], Stack(Layer.BARE, san.namespace)
        healthy.make(san)
        san.nodes[1].power_off()
        node.run(f"{_SLOW_CALLERS} && {san.cli('policy reload')}", check=True)
        node.put("/run/callers.py", _CALLERS)
        maps = _maps(san, node, count)
        time.sleep(SETTLE_S)
        daemon, usual = node.get(_LOCK), mounts_of(san, node, healthy)
        print("| the other LUNs | callers at the gate | median | longest | ratio of the medians |\n" + "|---" * 5 + "|")
        _row("healthy", usual, usual)
        san.array.portal(ISCSI, 1, on=False)
        node.spawn(f"exec python3 /run/callers.py {' '.join(maps)}")
        _row("have just fallen silent", mounts_of(san, node, healthy), usual)
        pace.until(600, lambda: not _paths_left(node), "multipathd still has paths", every_s=5)
        time.sleep(SETTLE_S)
        _row("have no path", mounts_of(san, node, healthy), usual)
        if node.get(_LOCK) != daemon:
            sys.exit("The keeper has restarted enforcerd, so these figures do not count.")


if __name__ == "__main__":
    main()
