# SPDX-License-Identifier: GPL-2.0-or-later
"""Two Debian servers with libvirt and mount-enforcer. They share two LUNs, and can migrate guests to each other."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from tools.lab import debian
from tools.lab.cluster import WWN
from tools.lab.debian import Debian
from tools.lab.lab import Lab
from tools.lab.machines.disk import SharedDisk
from tools.lab.systems import server
from tools.lab.uses.guest import firmware
from tools.lab.uses.volumes import POLICY

FIRMWARE = "/usr/share/counter.bin"
# The two servers have a cable of their own, so libvirt listens without a password. It would ask each emulator for its
# abilities, which takes long on an emulated CPU.
SET_UP = f"""set -e
hostnamectl hostname $NAME
systemctl --no-reload disable {server.NOT_AT_BOOT}
systemctl stop 'libvirtd*'
rm /usr/bin/qemu-system-i386
echo 'auth_tcp = "none"' >> /etc/libvirt/libvirtd.conf
systemctl start libvirtd.socket libvirtd-tcp.socket
"""


@dataclass(frozen=True, slots=True)
class Hosts:
    """node-1 and node-2, which enforce. Both LUNs are empty."""

    nodes: tuple[Debian, ...]
    lun: SharedDisk
    other_lun: SharedDisk


@contextmanager
def libvirt_hosts(release: str = "trixie", kernel: str = "6.12") -> Iterator[Hosts]:
    """Raises ImageError, LostVM, CommandFailed."""
    installed = debian.image(release, server.PACKAGES)
    luns = SharedDisk("lun", 64 << 20, wwn=WWN), SharedDisk("other", 128 << 20, wwn=WWN + 1)
    lab = Lab(kernel, 2, luns, peer_network=True)
    try:
        nodes = tuple(debian.switched_off(lab, installed, each.name, each.networks) for each in lab.nodes)
        lab.nodes[:] = nodes
        lab.start()
        with ThreadPoolExecutor() as both:
            list(both.map(partial(_set_up, lab), nodes))
        yield Hosts(nodes, *luns)
    finally:
        lab.stop()


def _set_up(lab: Lab, node: Debian) -> None:
    name = node.name.replace("node", "node-")
    server.connect(node)
    settings = server.SETTINGS.format(endpoints=json.dumps(lab.etcd_urls))
    node.put("/etc/enforcer/enforcer.toml", settings.replace("node-1", name))
    node.put("/etc/enforcer/policy.d/10-guests.toml", POLICY)
    node.put(FIRMWARE, firmware())
    node.run(SET_UP, 300, check=True, env={"NAME": name})
    server.install(node)
    node.run("systemctl start enforcerd && virsh domcapabilities --virttype qemu", 900, check=True)
