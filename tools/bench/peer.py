# SPDX-License-Identifier: GPL-2.0-or-later
"""The same work on volumes with the gate, and with LVM's own locking: lvmlockd and sanlock from Debian's packages.

Both have the same two guests and the same disk, one after the other, and nothing of the other runs meanwhile. sanlock
has the options of Debian's unit, and lvmlockd its defaults. Joining the lockspace is not timed, as the start of our
daemons is not.
"""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from statistics import median

from tools.bench import figures
from tools.bench.figures import Figure
from tools.lab.cluster import WWN, Cluster
from tools.lab.machines.disk import SharedDisk
from tools.lab.machines.vm import Node
from tools.lab.uses import lvm
from tools.lab.uses.volumes import Group
from tools.scaling import volumes

NAME = "lvmlockd with sanlock"
_MOUNT = "mount -t ext4 /dev/vg/x /run/m"
# Without udev, the node of the volume with the locks appears only when the first try has ended.
_JOIN = "vgchange -q --lockstart vg || { dmsetup mknodes && vgchange -q --lockstart vg; }"
_DAEMONS = (
    "mkdir -p /run/sanlock && sanlock daemon -w 0 && until sanlock client status; do sleep 0.2; done"
    " && lvmlockd && until lvmlockctl --info; do sleep 0.2; done"
)


def disk() -> SharedDisk:
    """The lab needs this disk too: sanlock takes 256 MiB of a group, or more."""
    return SharedDisk("group", 4 << 30, wwn=WWN + 9, serial="GROUP")


def _moves(group: Group, rounds: int, give: str, take: str) -> float:
    """The median seconds from the beginning of an umount to the end of a mount on the other node, by the host."""
    source, target = group.cluster.nodes
    group.works(source, _MOUNT)
    took = []
    for _ in range(rounds):
        time.sleep(2)
        began = time.monotonic()
        group.works(source, give)
        group.works(target, take)
        took.append(time.monotonic() - began)
        source, target = target, source
    group.works(source, "umount /run/m")
    return median(took)


def _with_gate(group: Group, count: int, rounds: int) -> list[float]:
    """A volume is active on both nodes, so a move needs no command of LVM. The lease may still be on its way back."""
    one, two = group.cluster.nodes
    volumes.fill(group, one, count)
    group.works(one, f"vgchange -qay vg; {volumes.settle(count)}", 600)
    created = volumes.lvcreate(group, rounds)
    group.works(two, f"vgchange -qay vg; {volumes.settle(count)}", 600)
    moved = _moves(group, rounds, "umount /run/m", f"until {_MOUNT}; do :; done")
    volumes.remove_maps(group)
    return [created, moved]


def _start_lvmlockd(group: Group, node: Node) -> None:
    number = group.cluster.nodes.index(node) + 1
    node.put(f"{lvm.PLACE}/lvmlocal.conf", f"global {{ use_lvmlockd=1 }}\nlocal {{ host_id={number} }}\n")
    group.works(node, _DAEMONS)


def convert(group: Group) -> None:
    """Put the group of a lab with one node under lvmlockd. Raises NotAsTold."""
    [node] = group.cluster.nodes
    _start_lvmlockd(group, node)
    # Without skipgl, the command changes nothing and returns 0.
    group.works(node, "vgchange -qy --lockopt skipgl --lock-type sanlock vg", 600)
    group.works(node, _JOIN, 600)
    group.works(node, "vgs -o locktype vg | grep sanlock")


def _make_shared(group: Group, count: int) -> None:
    """The volumes of ``volumes.fill``. Each needs a lock on the disk, which only lvcreate gives it."""
    one, two = group.cluster.nodes
    group.works(one, "wipefs -qa $A")
    for node in (one, two):
        _start_lvmlockd(group, node)
    group.works(one, "vgcreate -qy --shared -s 512k vg $A", 600)
    with ThreadPoolExecutor() as pool:
        joined = pool.submit(group.works, two, _JOIN, 600)
        create = "lvcreate -qqy -an -Zn -l 1 -n v$n vg || exit"
        group.works(one, f"for n in $(seq 0 {count - 2}); do {create}; done", 1800)
        joined.result()
    group.works(one, "lvcreate -qy -L 8M -n x vg && mkfs.ext4 -q /dev/vg/x")


def _with_lvmlockd(group: Group, count: int, rounds: int) -> list[float]:
    """An activation takes the volume's lock, so a volume is active on one node only."""
    _make_shared(group, count)
    group.works(group.cluster.nodes[0], "vgchange -qay vg", 600)
    created = volumes.lvcreate(group, rounds)
    moved = _moves(group, rounds, "umount /run/m && lvchange -qan vg/x", f"lvchange -qaey vg/x && {_MOUNT}")
    return [created, moved]


def measure(cluster: Cluster, shared: SharedDisk, count: int, rounds: int) -> list[Figure]:
    """Measure both on two nodes that have ``shared``, a :func:`disk`. The gate is down afterwards. Raises NotAsTold."""
    group = Group(cluster)
    group.disks = (shared, cluster.ext4)
    for node in cluster.nodes:
        group.furnish(node)
    ours = _with_gate(group, count, rounds)
    for node in cluster.nodes:
        figures.all_down(node)
    theirs = _with_lvmlockd(group, count, rounds)
    rows = {
        "lvcreate": f"median of {rounds} in a group of {count} volumes",
        "moving a volume to the other node": f"median of {rounds}, from the umount to the end of the other's mount",
    }
    return [Figure(what, a, "s", NAME, b, how) for (what, how), a, b in zip(rows.items(), ours, theirs, strict=True)]
