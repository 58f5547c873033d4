# SPDX-License-Identifier: GPL-2.0-or-later
"""ZFS and udev in running nodes, so that the saved pair serves. Both stay until the node begins anew."""

from __future__ import annotations

import functools
import shutil
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tools.lab import zfs
from tools.lab.cluster import EXPORT, Cluster
from tools.lab.machines.vm import Node

PLACE = "/run/zfs"  # a node's copy of the directory that tools/lab/zfs.py makes

# A guest's /usr is read-only. The overlay puts the programs where Debian's unit files expect them.
_LOAD = f"""set -e
[ ! -d /sys/module/zfs ] || exit 0
mkdir -p {PLACE} /run/zfs-export /etc/zfs
mount -t 9p -o trans=virtio,msize=512000,ro {EXPORT} /run/zfs-export
cp -a /run/zfs-export/zfs/. {PLACE}
umount /run/zfs-export
mount -t overlay -o ro,lowerdir={PLACE}/sbin:/usr/sbin zfs-programs /usr/sbin
echo {PLACE}/lib >/etc/ld.so.conf.d/zfs.conf
ldconfig -X
zgenhostid -f "$HOSTID"
for module in {" ".join(zfs.MODULES)}; do insmod {PLACE}/$module; done
"""

# An empty file in /run hides the rules of that name. A udevd that runs without the mark belongs to the SAN.
_START_UDEV = """set -e
mark=/run/lab/own-udevd
[ -e $mark ] || ! pgrep -x systemd-udevd >/dev/null || exit 0
mkdir -p /run/udev/rules.d
cd /run/udev/rules.d
rm -f $ACTIVE
touch $MASKED
if [ -e $mark ]; then
    udevadm control --reload
else
    /lib/systemd/systemd-udevd --daemon </dev/null >/run/udevd.log 2>&1
    touch $mark
    udevadm trigger --subsystem-match=block --sysname-match='sd*'
fi
udevadm settle
"""
_SLOW_RULES = "55-scsi-sg3_id.rules 56-dm-mpath.rules 60-multipath.rules 69-lvm.rules"
_MDADM_RULES = "63-md-raid-arrays.rules 64-md-raid-assembly.rules"


def load(cluster: Cluster, nodes: Sequence[Node]) -> None:
    """Give nodes ZFS and a hostid each, or skip the case and say why. Raises CommandFailed.

    A node that has ZFS already stays as it is. zpool needs ``start_udev`` too.
    """
    found = _built(cluster.lab.kernel.version)
    if isinstance(found, zfs.ZfsError):
        pytest.skip(f"ZFS cannot be had: {found}")
    shutil.copytree(found, cluster.lab.workdir / EXPORT / "zfs", dirs_exist_ok=True)

    def load_on(node: Node) -> None:
        hostid = cluster.nodes.index(node) + 1
        node.run(f"HOSTID={hostid:08x}\n{_LOAD}", 300, check=True)

    with ThreadPoolExecutor() as pool:
        list(pool.map(load_on, nodes))


@functools.cache
def _built(version: str) -> Path | zfs.ZfsError:
    """Remember a failure too, or each case would wait for a build that fails."""
    try:
        return zfs.built(version)
    except zfs.ZfsError as error:
        return error


def start_udev(node: Node, *, mdadm_rules: bool = False) -> None:
    """Start udevd, and let it see the SCSI disks that are there. Raises CommandFailed.

    With ``mdadm_rules``, udev assembles md arrays by itself. A later call changes only that.
    A node of the SAN keeps its own udevd and all its rules.
    """
    active = _MDADM_RULES if mdadm_rules else ""
    masked = _SLOW_RULES if mdadm_rules else f"{_SLOW_RULES} {_MDADM_RULES}"
    node.run(f"ACTIVE='{active}' MASKED='{masked}'\n{_START_UDEV}", 180, check=True)


def furnish(cluster: Cluster) -> None:
    """Give the nodes that run all that zpool needs."""
    nodes = [node for node in cluster.nodes if node.alive]
    load(cluster, nodes)
    with ThreadPoolExecutor() as pool:
        list(pool.map(start_udev, nodes))
