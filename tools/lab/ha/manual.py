# SPDX-License-Identifier: GPL-2.0-or-later
"""Protects a running cluster by typing docs/pacemaker.md."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence

from tools.lab.debian import Debian
from tools.lab.ha.guides import FIRST, LUNS, SECOND
from tools.lab.ha.site import ETCD, LEASE_WWN, Site, host
from tools.lab.kubernetes.site import PATIENT, package
from tools.lab.machines.images import CHECKOUT
from tools.lab.san.debian_pair import SANLOCK
from tools.lab.systems import bytecode, page
from tools.lab.systems.reader import HOME, Reader, commands

_PAGE = "docs/pacemaker.md"
_PACKAGE = f"{HOME}/mount-enforcer_lab.deb"
_COMMIT_0_6 = "ef98fbb6"
_BUILD = "import sys; from tools.lab.kubernetes.site import package; sys.stdout.buffer.write(package())"
_OPTIONAL = "`enforcer policy reload`"  # to try a new rule in mode audit
_SWITCHES = ("enforcer off --yes", "enforcer on")
_TLS = "--ca /etc/enforcer/ca.pem --cert /etc/enforcer/node.pem --key /etc/enforcer/node.key"
_EXAMPLES = {
    f"https://192.0.2.1:2379 https://192.0.2.2:2379 https://192.0.2.3:2379 {_TLS}": ETCD,
    "wwn-0x5000c50015ea71ac": LUNS[0].lun,
    "/dev/sdc": f"/dev/disk/by-id/wwn-{LEASE_WWN:#x}",
    "/dev/sdd": SECOND,
}
_SHORT_SESSION = """sed -i 's/^# ttl = .*/ttl = "10s"/; s/^# renew = .*/renew = "2s"/' /etc/enforcer/enforcer.toml"""
_FORGET = """
enforcer setup --no-hold --yes
systemctl -q --no-reload disable enforcerd; systemctl stop enforcerd enforcer-keeper; enforcerd --detach
find /var/lib/enforcer /var/log/enforcer /run/enforcer /etc/enforcer/policy.d -xdev -type f -delete
rm -f /etc/udev/enforcer-* /etc/enforcer/.enforcer.toml.last; cp /root/enforcer.toml /etc/enforcer
"""


def _section(heading: str, name: str = _PAGE) -> list[page.Command]:
    return commands(page.part((CHECKOUT / name).read_text(), heading).replace(_OPTIONAL, ""), name)


def _follow(site: Site, steps: list[page.Command], nodes: Sequence[Debian] = ()) -> None:
    """``nodes`` play node-1 and node-2. Raises AssertionError if a command fails, or prints something else."""
    disk = FIRST if site.guide.on_array else "/dev/drbd0"
    named = dict(zip(map(host, site.nodes), nodes or site.nodes, strict=True))
    reader = Reader(named, _EXAMPLES | {"/dev/sdb": disk, "san-1": f"san-{time.time_ns()}"})
    assert not (wrong := next(reader.follow_all(steps), "")), wrong


def package_0_6() -> bytes:
    """Build the package of 0.6.0 with its own tools, which only git's history has. Raises CalledProcessError."""
    sources = subprocess.check_output(["git", "-C", CHECKOUT, "archive", _COMMIT_0_6])
    with tempfile.TemporaryDirectory() as place:
        subprocess.run(["tar", "-xC", place], input=sources, check=True)
        return subprocess.check_output([sys.executable, "-c", _BUILD], cwd=place)


def install(site: Site, older: bytes = b"") -> None:
    """Type the first section. Machines that have the package keep it, unless an ``older`` one is given.

    Raises AssertionError, CommandFailed.
    """
    if older:
        site.on_both(lambda node: site.sh(node, "dpkg --purge mount-enforcer; rm -f /root/enforcer.toml"))
    has_package = site.nodes[0].run("test -e /root/enforcer.toml").ok
    if not has_package:
        built = older or package()
        compiled = bytecode.of(built)  # an emulated CPU needs minutes for that
        site.on_both(lambda node: bytecode.bring(node, compiled))
        site.on_both(lambda node: node.put(_PACKAGE, built))
    _follow(site, _section("### Install")[int(has_package) :])
    site.on_both(lambda node: site.sh(node, f"{PATIENT}; cp /etc/enforcer/enforcer.toml /root"))


def begin_trial(site: Site) -> None:
    """Set the view and generate rules, as the section on sqlite begins. Raises AssertionError."""
    _follow(site, _section("### Start with sqlite")[:2])


def enforce_0_6_on_etcd(site: Site) -> None:
    """Type what 0.6.0 needs around its set-up. Raises AssertionError, CommandFailed."""
    site.store = "etcd"
    begin_trial(site)
    site.on_both(lambda node: site.sh(node, _SHORT_SESSION))
    _follow(site, _section("### Start with etcd"))
    site.on_both(lambda node: site.sh(node, "enforcer policy promote --all; sync"))


def enforce(site: Site, store: str) -> None:
    """Type the other sections. Raises AssertionError, CommandFailed."""
    if store == "sanlock":
        site.on_both(lambda node: site.sh(node, SANLOCK))
    site.store = store
    _follow(site, _section(f"### Start with {store}"))
    _follow(site, _section("### Try it"))
    site.on_both(lambda node: site.sh(node, "sync"))


def repair(site: Site, nodes: Sequence[Debian]) -> None:
    """Type the work by hand, on the first of ``nodes``. Raises AssertionError."""
    steps = _section("### Repair and other work by hand")
    _follow(site, [each for each in steps if site.store == "sqlite" or each.text not in _SWITCHES], nodes)


def add_rule(site: Site) -> None:
    """Give a new LUN its rule, with the page's way for a torn audit log. Raises AssertionError, CommandFailed."""
    generate, promote = _section("## Add a LUN", "docs/enforcing.md")
    _follow(site, [generate])
    for node in site.nodes:
        if not (done := node.run(promote.text, 900)).ok:
            assert "records of the audit log are missing" in done.out, done
            site.sh(node, f"{promote.text} --since 0s")


def upgrade(site: Site, node: Debian) -> None:
    """Install today's package in dpkg's two halves, with the compiled modules in between. Raises CommandFailed."""
    node.put(_PACKAGE, built := package())
    site.sh(node, f"dpkg --unpack {_PACKAGE}")
    bytecode.bring(node, bytecode.of(built))
    site.sh(node, "dpkg --configure mount-enforcer; sync")


def begin_anew(site: Site) -> None:
    """Remove the resources, the gate with all that it remembers, and the data. It cannot undo sanlock."""
    site.remove_resources()
    site.on_both(lambda node: site.sh(node, _FORGET))
    site.wipe()
