# SPDX-License-Identifier: GPL-2.0-or-later
"""What a group of many volumes costs on three virtual machines, beside the same without the gate.

python -m tools.scaling.volumes [VOLUMES]...
"""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from statistics import median

from tools.lab.cluster import Cluster
from tools.lab.ends import GATE_DOWN
from tools.lab.vm import Node
from tools.lab.volumes import Group

SIZES = (50, 500)
ROUNDS = 7
_REMOVE_MAPS = "dmsetup remove_all --noudevsync; dmsetup mknodes; rm -rf /dev/vg"  # else vgcreate refuses the name
_VOLUME = """v{0} {{ id = "{0:032}" status = ["READ", "WRITE", "VISIBLE"] segment_count = 1
segment1 {{ start_extent = 0 extent_count = 1 type = "striped" stripe_count = 1 stripes = ["pv0", {0}] }} }}
"""


def fill(group: Group, node: Node, count: int) -> None:
    """In one change of the group, which is much faster than an lvcreate for each."""
    group.works(node, "wipefs -qa $A && vgcreate -qqy -s 512k vg $A")
    text = group.works(node, "vgcfgbackup -qqf /run/vg vg && cat /run/vg")
    volumes = "".join(map(_VOLUME.format, range(count - 1)))
    node.put("/run/vg", f"{text.rpartition('}')[0]}logical_volumes {{\n{volumes}}}\n}}\n")
    group.works(node, "vgcfgrestore -qf /run/vg vg && lvcreate -qy -L 8M -n x vg && mkfs.ext4 -q /dev/vg/x")
    group.works(node, "vgchange -qan vg; sleep 3")


def seconds(group: Group, node: Node, command: str, then: str = "true") -> float:
    """By the node's own clock."""
    timed = f"echo $EPOCHREALTIME; {command} >/dev/null && echo $EPOCHREALTIME && {then}"
    began, ended = map(float, group.works(node, timed, 1800).split()[:2])
    return ended - began


def measure(group: Group, count: int) -> dict[str, float]:
    """Seconds."""
    nodes = group.cluster.nodes
    fill(group, nodes[0], count)
    with ThreadPoolExecutor(len(nodes)) as pool:
        found = {"all activated": max(pool.map(lambda n: seconds(group, n, "vgchange -ay vg", "sleep 15"), nodes))}
        for what, command, then in (
            ("first mount", "mount -t ext4 /dev/vg/x /run/m", "umount /run/m; sleep 2"),
            ("lvcreate", "lvcreate -qy -l 1 -n new vg", "lvremove -qy vg/new; sleep 2"),
        ):
            found[what] = median(seconds(group, nodes[0], command, then) for _ in range(ROUNDS))
        list(pool.map(lambda node: group.works(node, _REMOVE_MAPS, 1800), nodes))
    return found


def main() -> None:
    sizes = [int(word) for word in sys.argv[1:]] or SIZES
    with Cluster(nodes=3, members=1) as cluster:
        group = Group(cluster)
        for node in cluster.nodes:
            group.furnish(node)
        gated = {count: measure(group, count) for count in sizes}
        for node in cluster.nodes:
            group.works(node, GATE_DOWN)
        print("| volumes | what | with the gate | without | ratio |\n|---|---|---|---|---|")
        for count in sizes:
            for what, bare_s in measure(group, count).items():
                took_s = gated[count][what]
                print(f"| {count} | {what} | {took_s:.2f} s | {bare_s:.2f} s | {took_s / bare_s:.1f} |", flush=True)


if __name__ == "__main__":
    main()
