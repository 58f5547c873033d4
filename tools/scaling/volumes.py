# SPDX-License-Identifier: GPL-2.0-or-later
"""What a group of many volumes costs on three virtual machines, beside the same without the gate.

python -m tools.scaling.volumes [VOLUMES]...
"""

from __future__ import annotations

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from statistics import median

from enforcer.daemon.lvm import old_maps
from tools.bench import figures
from tools.bench.figures import Figure
from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node
from tools.lab.uses.volumes import Group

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


def settle(count: int) -> str:
    """A command that waits until a daemon has taken in so many new maps."""
    return f"sleep {min(15, 3 + count // 10)}"


def remove_maps(group: Group) -> None:
    """On all nodes."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: group.works(node, _REMOVE_MAPS, 1800), group.cluster.nodes))


def activate(group: Group) -> tuple[float, float]:
    """Seconds until all nodes, which begin at once, have activated the group; and until their daemons are at rest."""

    def on(node: Node) -> tuple[float, float]:
        took_s = seconds(group, node, "vgchange -ay vg")
        at_rest_s = took_s + figures.settle(node)
        time.sleep(2 * old_maps.EVERY_S)  # by then a round has read their tables
        return took_s, at_rest_s

    with ThreadPoolExecutor() as pool:
        active, at_rest = zip(*pool.map(on, group.cluster.nodes), strict=True)
    return max(active), max(at_rest)


def lvcreate(group: Group, rounds: int) -> float:
    """The median, in seconds. The pause lets the leases of a round go back before the next."""
    node, create, remove = group.cluster.nodes[0], "lvcreate -qy -l 1 -n new vg", "lvremove -qy vg/new; sleep 2"
    return median(seconds(group, node, create, remove) for _ in range(rounds))


def measure(group: Group, count: int, rounds: int = ROUNDS) -> dict[str, float]:
    """Seconds, by what was measured."""
    fill(group, group.cluster.nodes[0], count)
    active_s, at_rest_s = activate(group)
    found = {
        "all activated": active_s,
        "at rest": at_rest_s,
        "lvcreate": lvcreate(group, rounds),
    }
    remove_maps(group)
    return found


def furnished(cluster: Cluster) -> Group:
    """A group that is not made yet, on nodes that are ready for it."""
    group = Group(cluster)
    for node in cluster.nodes:
        group.furnish(node)
    return group


def beside(ours: dict[str, float], count: int, rounds: int, counterpart: str, theirs: dict[str, float]) -> list[Figure]:
    """Two results of :func:`measure` as figures."""
    source = f"median of {rounds} commands in a group of {count} volumes, the leases free before each"
    rows = {
        "all activated": (f"activating {count} volumes", "one vgchange -ay on all nodes at once, the slowest"),
        "at rest": ("the same, until the daemons are at rest", "they look at the new maps afterwards"),
        "lvcreate": ("lvcreate", source),
    }
    return [Figure(what, ours[key], "s", counterpart, theirs[key], how) for key, (what, how) in rows.items()]


def idle(cluster: Cluster, count: int) -> list[Figure]:
    """What the processes of the last node use while all nodes have so many volumes active, and none in use."""
    group = furnished(cluster)
    fill(group, cluster.nodes[0], count)
    activate(group)
    found = figures.idle(cluster.nodes[-1], f"{count} volumes active")
    remove_maps(group)
    return found


def main() -> None:
    sizes = [int(word) for word in sys.argv[1:]] or SIZES
    with Cluster(nodes=3, members=1) as cluster:
        group = furnished(cluster)
        gated = {count: measure(group, count) for count in sizes}
        for node in cluster.nodes:
            figures.all_down(node)
        print("| volumes | what | with the gate | without | ratio |\n|---|---|---|---|---|")
        for count in sizes:
            for what, bare_s in measure(group, count).items():
                took_s = gated[count][what]
                print(f"| {count} | {what} | {took_s:.2f} s | {bare_s:.2f} s | {took_s / bare_s:.1f} |", flush=True)


if __name__ == "__main__":
    main()
