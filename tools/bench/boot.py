# SPDX-License-Identifier: GPL-2.0-or-later
"""Measures the hold: the bytes of its files in an initramfs, and the instructions of a boot with it and without it.

One Debian 13 machine sees four enforced LUNs with a plain volume each, so both boots end with the same volumes active.
QEMU counts the instructions from power-on until systemd and udev have nothing left to do.
"""

from __future__ import annotations

import re
import sys

from enforcer.boot.hold import initramfs
from tools.bench.path_length import COUNTING
from tools.lab.debian import Debian
from tools.lab.machines.disk import SharedDisk
from tools.lab.systems.stack_site import StackSite, stack_site

_WWN = 0x5000C50015EA7400
_LUNS = 4
_TOOLS = ("dracut", "initramfs-tools")
_POLICY = f"""[[rule]]
id = "san"
on = ["mount", "swap", "write-open", "dm-load", "loop"]
match = {{ device = ["wwn-{_WWN >> 8:#x}*"] }}
"""


def _measure(site: StackSite, node: Debian) -> dict[str, int]:
    found = {}
    for tool in _TOOLS:
        site.rebuild(node, tool)
        found[tool] = sum(map(len, initramfs.read(node.initramfs, re.compile(".*enforcer.*")).values()))
    site.switch_off(node)
    node.qemu, node.accel = (*(x for x in node.qemu if x not in ("-icount", "shift=0")), "-icount", "shift=0"), COUNTING
    state = site.boot(node)
    found["instructions"] = int(node.qmp("query-replay")["icount"])
    active = site.sh(node, "ls /dev/group*/v; systemctl is-active enforcerd").split()
    if state != "running" or len(active) != _LUNS + 1:
        raise RuntimeError(f"the boot has gone wrong:\n{site.diagnosis()}")
    return found


def main() -> int:
    """Returns the exit code."""
    disks = [SharedDisk(f"lun{number}", 32 << 20, _WWN + number) for number in range(_LUNS)]
    with stack_site("6.12", disks, 1) as site:
        (node,) = site.nodes
        for number, disk in enumerate(disks):
            site.sh(node, f"vgcreate group{number} {node.device(disk)}; lvcreate -y -n v -L 8m group{number}")
        node.put("/etc/enforcer/policy.d/10-site.toml", _POLICY)
        site.sh(node, f"enforcer setup --cluster lab --new --etcd {site.lab.etcd_urls[0]}")
        site.sh(node, "enforcer setup --no-hold")
        without = _measure(site, node)
        site.sh(node, f"rm {site.initramfs}; enforcer setup --hold")  # the host builds the next image
        held = _measure(site, node)
    for tool in _TOOLS:
        print(f"{tool}: {held[tool] - without[tool]:,} bytes more, before compression")
    before, after = without["instructions"], held["instructions"]
    print(f"instructions: {before:,} without the hold, {after:,} with it, ratio {after / before:.3f}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
