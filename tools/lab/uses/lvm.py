# SPDX-License-Identifier: GPL-2.0-or-later
"""LVM in a guest where no udev makes links, and where it activates nothing by itself."""

from __future__ import annotations

from tools.lab.machines.vm import Node

PLACE = "/run/lvm-lab"
ENV = f"export LVM_SYSTEM_DIR={PLACE} LVM_SUPPRESS_FD_WARNINGS=1; "
_CONF = """devices { dir="/dev" scan="/dev" obtain_device_list_from_udev=0 use_devicesfile=0
external_device_info_source="none" filter=["a|/dev/sd.*|","r|.*|"] multipath_component_detection=0 }
activation { udev_sync=0 udev_rules=0 verify_udev_operations=1 monitoring=0 }
global { use_lvmpolld=0 event_activation=0 }
backup { backup=0 archive=0 }
"""


def configure(node: Node) -> None:
    """For commands that begin with ``ENV``."""
    node.put(f"{PLACE}/lvm.conf", _CONF, 0o644)


def configure_all(node: Node) -> None:
    """For every program of the node."""
    configure(node)
    node.run(f"mkdir -p /etc/lvm && mount --bind {PLACE} /etc/lvm", check=True)
