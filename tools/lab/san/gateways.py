# SPDX-License-Identifier: GPL-2.0-or-later
"""A second gateway to a volume: another device of LIO, with the same sectors and WWN, and reservations of its own."""

from __future__ import annotations

from tools.lab.machines.vm import Node
from tools.lab.san import fabric, target
from tools.lab.san.array import Volume
from tools.lab.san.cluster import San
from tools.lab.san.fabric import ISCSI

_SUFFIX = "-gateway"
_PLACE = 255  # among the LUNs of a portal, where no volume is
_DEVICE = """
set -e
dmsetup create --noudevsync {name} --table "$(dmsetup table {volume})"
dmsetup mknodes {name}
mkdir {store}
echo -n udev_path=/dev/mapper/{name} >{store}/control
echo -n /dev/mapper/{name} >{store}/udev_path
echo -n 1 >{store}/enable
echo -n {serial} >{store}/wwn/vpd_unit_serial
"""
_PORTAL = """
mkdir {group}/lun/lun_{place}
ln -s {store} {group}/lun/lun_{place}/store
rm {mapped}/lun
rmdir {mapped}
mkdir {mapped}
ln -s {group}/lun/lun_{place} {mapped}/lun
"""


def move_to_own_gateway(san: San, node: Node) -> None:
    """Let a node reach ``san.lun`` by a gateway of its own, until the array restarts. Raises CommandFailed."""
    volume, initiator = san.lun, san.initiators[node]
    name = volume.name + _SUFFIX
    store = target.STORES / name
    script = _DEVICE.format(name=name, volume=volume.name, store=store, serial=fabric.serial(volume.number))
    for group in target.GROUPS:
        mapped = group / "acls" / fabric.name(ISCSI, node.name) / "lun_0"
        script += _PORTAL.format(group=group, place=_PLACE, store=store, mapped=mapped)
    initiator.logout(ISCSI)
    san.array.machine.run(script, 120, check=True)
    initiator.login(ISCSI)
    initiator.wait_for(volume)


def turns(san: San, volume: Volume, since: int = 0) -> list[str]:
    """List the nodes that have written to a volume by either gateway, in the order of their turns."""
    nodes = [w.node for w in san.array.writes(since=since) if w.volume.removesuffix(_SUFFIX) == volume.name]
    return [node for node, before in zip(nodes, [None, *nodes], strict=False) if node != before]
