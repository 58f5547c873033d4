# SPDX-License-Identifier: GPL-2.0-or-later
"""Protects a running cluster by typing docs/pacemaker.md."""

from __future__ import annotations

import time

from tools.lab import bytecode, page
from tools.lab.ha.guides import FIRST, LUNS
from tools.lab.ha.site import ETCD, LEASE_WWN, Site, host
from tools.lab.images import CHECKOUT
from tools.lab.kubernetes.site import PATIENT, package
from tools.lab.reader import HOME, Reader, commands
from tools.lab.san.debian_pair import SANLOCK

_PAGE = "docs/pacemaker.md"
_TLS = "--ca /etc/enforcer/ca.pem --cert /etc/enforcer/node.pem --key /etc/enforcer/node.key"
_EXAMPLES = {
    f"https://192.0.2.1:2379 https://192.0.2.2:2379 https://192.0.2.3:2379 {_TLS}": ETCD,
    "wwn-0x5000c50015ea71ac": LUNS[0].lun,
    "/dev/sdc": f"/dev/disk/by-id/wwn-{LEASE_WWN:#x}",
}
_FORGET = """
enforcer setup --no-hold --yes
systemctl -q --no-reload disable enforcerd; systemctl stop enforcerd enforcer-keeper; enforcerd --detach
find /var/lib/enforcer /var/log/enforcer /run/enforcer /etc/enforcer/policy.d -xdev -type f -delete
cp /root/enforcer.toml /etc/enforcer
"""


def _follow(site: Site, heading: str, *, skip: int = 0) -> None:
    """Type one section. Raises AssertionError if a command fails, or prints something else."""
    disk = FIRST if site.guide.on_array else "/dev/drbd0"
    reader = Reader({host(x): x for x in site.nodes}, _EXAMPLES | {"/dev/sdb": disk, "san-1": f"san-{time.time_ns()}"})
    steps = commands(page.part((CHECKOUT / _PAGE).read_text(), f"### {heading}"), _PAGE)
    assert not (wrong := next(reader.follow_all(steps[skip:]), "")), wrong


def install(site: Site) -> None:
    """Type the first section. Machines that have the package keep it. Raises AssertionError, CommandFailed."""
    has_package = site.nodes[0].run("test -e /root/enforcer.toml").ok
    if not has_package:
        built = package()
        compiled = bytecode.of(built)  # an emulated CPU needs minutes for that
        site.on_both(lambda node: bytecode.bring(node, compiled))
        site.on_both(lambda node: node.put(f"{HOME}/mount-enforcer_lab.deb", built))
    _follow(site, "Install", skip=int(has_package))
    site.on_both(lambda node: site.sh(node, f"{PATIENT}; cp /etc/enforcer/enforcer.toml /root"))


def enforce(site: Site, store: str) -> None:
    """Type the other sections. Raises AssertionError, CommandFailed."""
    if store == "sanlock":
        site.on_both(lambda node: site.sh(node, SANLOCK))
    _follow(site, f"Start with {store}")
    _follow(site, "Enforce")
    site.on_both(lambda node: site.sh(node, "sync"))


def begin_anew(site: Site) -> None:
    """Remove the resources, the gate with all that it remembers, and the data. It cannot undo sanlock."""
    site.remove_resources()
    site.on_both(lambda node: site.sh(node, _FORGET))
    site.wipe()
