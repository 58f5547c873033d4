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
from tools.lab import lvm
from tools.lab.cluster import WWN, Cluster
from tools.lab.disk import SharedDisk
from tools.lab.vm import Node
from tools.lab.volumes import Group
from tools.scaling import volumes

NAME = "lvmlockd with sanlock"
ACTIVATIONS = 3
_MOUNT = "mount -t ext4 /dev/vg/x /run/m"
# The shell keeps each volume open for writing, as a guest would.
_USE_ALL = "for v in /dev/vg/[vx]*; do exec {fd}<>$v && n=$((n + 1)); done"
# Without udev, the node of the volume with the locks appears only when the first try has ended.
_JOIN = "vgchange -q --lockstart vg || { dmsetup mknodes && vgchange -q --lockstart vg; }"
_DAEMONS = (
    "mkdir -p /run/sanlock && sanlock daemon -w 0 && until sanlock client status; do sleep 0.2; done"
    " && lvmlockd && until lvmlockctl --info; do sleep 0.2; done"
)


def disk() -> SharedDisk:
    """The lab needs this disk too: sanlock takes 256 MiB of a group, or more."""
    return SharedDisk("group", 4 << 30, wwn=WWN + 9, serial="GROUP")


def _activate_and_use(group: Group, count: int) -> float:
    """Seconds on the first node, from a group that is active nowhere."""
    node = group.cluster.nodes[0]
    return volumes.seconds(group, node, f"vgchange -ay vg >/dev/null && {_USE_ALL} && [ $n = {count} ]")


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
    used = []
    for _ in range(ACTIVATIONS):
        group.works(one, f"vgchange -qan vg; {volumes.settle(count)}", 600)
        used.append(_activate_and_use(group, count))
        group.wait_free()
    created = volumes.lvcreate(group, rounds)
    group.works(two, f"vgchange -qay vg; {volumes.settle(count)}", 600)
    moved = _moves(group, rounds, "umount /run/m", f"until {_MOUNT}; do :; done")
    volumes.remove_maps(group)
    return [median(used), created, moved]


def _start_lvmlockd(group: Group, node: Node) -> None:
    number = group.cluster.nodes.index(node) + 1
    node.put(f"{lvm.PLACE}/lvmlocal.conf", f"global {{ use_lvmlockd=1 }}\nlocal {{ host_id={number} }}\n")
    group.works(node, _DAEMONS)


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
    used = []
    for _ in range(ACTIVATIONS):
        group.works(group.cluster.nodes[0], "vgchange -qan vg; sleep 2", 600)
        used.append(_activate_and_use(group, count))
    created = volumes.lvcreate(group, rounds)
    moved = _moves(group, rounds, "umount /run/m && lvchange -qan vg/x", f"lvchange -qaey vg/x && {_MOUNT}")
    return [median(used), created, moved]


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
        f"activating and using {count} volumes": f"median of {ACTIVATIONS}: vgchange -ay, and a write-open of each",
        "lvcreate": f"median of {rounds} in a group of {count} volumes",
        "moving a volume to the other node": f"median of {rounds}, from the umount to the end of the other's mount",
    }
    return [Figure(what, a, "s", NAME, b, how) for (what, how), a, b in zip(rows.items(), ours, theirs, strict=True)]
