# SPDX-License-Identifier: GPL-2.0-or-later
"""A server as a site has it: Debian with systemd and udev, an iSCSI target on another machine, etcd, and
mount-enforcer as ``make install`` leaves it.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tools.lab import debian
from tools.lab.debian import Debian
from tools.lab.lab import Lab
from tools.lab.servers import iscsi
from tools.lab.servers.etcd import EtcdServer

PACKAGES = (
    *("busybox-static", "crun", "podman"),
    *("libvirt-clients", "libvirt-daemon-system", "qemu-system-x86", "systemd-container"),
    *("lvm2", "open-iscsi", "postgresql", "python3-venv"),
)
NOT_AT_BOOT = "libvirtd.service libvirt-guests.service podman.service podman-restart.service podman-auto-update.service"
MAKE_INSTALL = {"PREFIX": "/opt/mount-enforcer", "PYTHON": "/usr/bin/python3", "PIP_COMPILE": "false"}
NETWORK = "[Match]\nMACAddress={mac}\n[Network]\nAddress={address}\nLinkLocalAddressing=no\n"
SETTINGS = """
[node]
name = "node-1"
[store]
kind = "etcd"
cluster = "lab"
endpoints = {endpoints}
ttl = "60s"
[keeper]
progress_timeout = "20s"
"""
# A busy emulated CPU needs more than systemd grants by default. tests/vm/operations/test_boot.py does without.
PATIENT = {
    "/etc/systemd/system.conf.d/lab.conf": "[Manager]\nDefaultDeviceTimeoutSec=600\nDefaultTimeoutStartSec=600\n",
    "/etc/systemd/system/enforcerd.service.d/lab.conf": "[Service]\nTimeoutStartSec=600\n",
}


@dataclass(frozen=True, slots=True)
class Server:
    """It knows the target of ``iscsi``, and is not logged in. Our units are enabled, and not started yet."""

    node: Debian
    etcd: EtcdServer


@contextmanager
def server(release: str = "trixie", kernel: str = "6.12") -> Iterator[Server]:
    """Raises ImageError, LostVM, CommandFailed."""
    installed = debian.image(release, PACKAGES)
    lab = Lab(kernel, 2, peer_network=True)
    networks = lab.nodes.pop(0).networks  # the server takes the place of the first node
    lab.prepare()
    with debian.machine_in(lab, installed, networks) as node:
        assert lab.etcd is not None
        iscsi.export(lab.nodes[0])
        connect(node)
        node.put("/etc/iscsi/initiatorname.iscsi", "InitiatorName=iqn.2026-11.lab:node1\n")
        node.put("/etc/enforcer/enforcer.toml", SETTINGS.format(endpoints=json.dumps(lab.etcd_urls)))
        node.run(f"systemctl --no-reload disable {NOT_AT_BOOT}", 300, check=True)
        install(node)
        node.run(f"iscsiadm -m discovery -t sendtargets -p {iscsi.PORTAL}", 120, check=True)
        yield Server(node, lab.etcd)


def connect(node: Debian) -> None:
    """Bring up its networks, now and at each boot. Raises CommandFailed."""
    for network in node.networks:
        node.put(
            f"/etc/systemd/network/{network.name}.network", NETWORK.format(mac=network.mac, address=network.address)
        )
    for path, text in PATIENT.items():
        node.put(path, text)
    node.run("systemctl enable --now systemd-networkd", 300, check=True)


def bring_wheel(node: Debian, sources: Path | str) -> str:
    """Build a wheel here, where that takes seconds. Returns its path in the guest."""
    with tempfile.TemporaryDirectory() as place:
        subprocess.run([sys.executable, "-m", "pip", "-q", "wheel", sources, "--no-deps", "-w", place], check=True)
        wheel = next(Path(place).glob("*.whl"))
        node.put(f"/root/{wheel.name}", wheel.read_bytes())
    return f"/root/{wheel.name}"


def bring_own_wheel(node: Debian) -> str:
    """The same of the checkout. A copy is built, or other labs would see a new object and boot anew."""
    with tempfile.TemporaryDirectory() as place:
        subprocess.run(["tar", "-xzC", place], input=debian.packed_checkout(), check=True)
        return bring_wheel(node, Path(place))


def bring_wheel_from_git(node: Debian) -> str:
    """Let pip build the wheel from the URL of a repository, as it does to install that. A guest has no clang."""
    commit = "git init -q; git add .; git -c user.name=t -c user.email=t@example.org commit -qm all"
    with tempfile.TemporaryDirectory() as place:
        subprocess.run(["tar", "-xzC", place], input=debian.packed_checkout(), check=True)
        subprocess.run(["sh", "-ec", commit], cwd=place, check=True)
        return bring_wheel(node, f"git+file://{place}")


def install(node: Debian) -> None:
    """As ``make install`` does. The units are enabled, and not started. Raises CommandFailed."""
    wheel = bring_own_wheel(node)
    debian.clone(node)
    node.run(f"{debian.CLONE}/tools/packaging/install.sh {wheel}", 900, check=True, env=MAKE_INSTALL)
    node.run("systemctl enable enforcerd", 120, check=True)
