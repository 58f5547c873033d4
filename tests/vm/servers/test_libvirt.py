# SPDX-License-Identifier: GPL-2.0-or-later
"""Debian 13's libvirt on two servers migrates, saves and restores a guest that writes all the time.

The storage's log is the witness. The guest writes one sector after the other, so a second copy of it shows at once.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby
from typing import Any
from uuid import uuid4

import pytest

from tools.lab import pace
from tools.lab.debian import Debian
from tools.lab.machines.disk import Request, SharedDisk
from tools.lab.systems.libvirt_hosts import FIRMWARE, Hosts, libvirt_hosts

# The firmware knows only the old interrupt controller.
DOMAIN = """<domain type='qemu'><name>web</name><uuid>{uuid}</uuid><memory unit='MiB'>4</memory>
<os><type arch='x86_64' machine='pc'>hvm</type><loader type='rom'>{firmware}</loader></os>
<features><tcg><tb-cache unit='MiB'>8</tb-cache></tcg></features>
<cpu><model>qemu64</model><feature policy='disable' name='apic'/></cpu>
<devices><disk type='block'><driver type='{format}' cache='none'/><source dev='{path}'/><target dev='hda'/></disk>
<controller type='usb' model='none'/><memballoon model='none'/></devices></domain>"""
VOLUMES = """set -e
vgcreate -q guests {disk}
lvcreate -qy -L 32M -n raw guests
lvcreate -qy -L 40M -n qcow2 guests
dd if=/run/empty.qcow2 of=/dev/guests/qcow2 bs=64k conv=fsync
"""
BACKUP = """<domainbackup mode='pull'><server transport='unix' socket='/tmp/backup.sock'/>
<disks><disk name='hda' type='file'><scratch file='/var/tmp/scratch'/></disk></disks></domainbackup>"""


def sh(node: Debian, command: str) -> str:
    return node.run(command, 600, check=True).out.strip()


def by_id(disk: SharedDisk) -> str:
    return f"/dev/disk/by-id/wwn-0x{disk.wwn:x}"


def records(node: Debian) -> list[dict[str, Any]]:
    return [json.loads(line) for line in node.get("/var/log/enforcer/audit.jsonl").splitlines()]


@dataclass
class Domain:
    """It is defined on both servers."""

    hosts: Hosts
    disk: SharedDisk
    format: str
    mark: int

    def writes(self) -> list[Request]:
        return [each for each in self.disk.requests(since=self.mark) if each.changes]

    def writers(self) -> list[str]:
        """The nodes that have written, one for each run of writes."""
        return [node for node, _ in groupby(each.node for each in self.writes())]

    def wait_writing(self, node: Debian) -> None:
        mark = self.disk.mark()
        pace.until(90, lambda: len(self.disk.writes_of(node, since=mark)) > 5, f"{node.name} does not write")

    def migrate(self, source: Debian, target: Debian, options: str = "") -> None:
        address = f"192.0.2.{self.hosts.nodes.index(target) + 1}"
        sh(source, f"virsh migrate --live {options} web qemu+tcp://{address}/system tcp://{address}")
        self.wait_writing(target)


@pytest.fixture(scope="module")
def hosts(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    empty = tmp_path_factory.mktemp("image") / "empty.qcow2"
    subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", empty, "32M"], check=True)
    with libvirt_hosts(kernel=request.config.getoption("--kernel")) as made:
        one, two = made.nodes
        one.put("/run/empty.qcow2", empty.read_bytes())
        sh(one, VOLUMES.format(disk=by_id(made.other_lun)))
        sh(two, "vgchange -qay guests")
        yield made
        assert [r for node in made.nodes for r in records(node) if r["kind"] in ("conflict", "alarm")] == []


@pytest.fixture(params=["whole-lun", "raw", "qcow2"])
def domain(request: pytest.FixtureRequest, hosts: Hosts) -> Iterator[Domain]:
    whole = request.param == "whole-lun"
    path, disk = (by_id(hosts.lun), hosts.lun) if whole else (f"/dev/guests/{request.param}", hosts.other_lun)
    made = Domain(hosts, disk, "raw" if whole else request.param, disk.mark())
    xml = DOMAIN.format(uuid=uuid4(), firmware=FIRMWARE, format=made.format, path=path)
    for node in hosts.nodes:
        node.put("/run/web.xml", xml)
        sh(node, "virsh define /run/web.xml")
    yield made
    for node in hosts.nodes:
        sh(node, "virsh 'destroy web; undefine --managed-save web'")


def test_a_live_migration_has_one_writer_at_a_time(hosts: Hosts, domain: Domain) -> None:
    one, two = hosts.nodes
    sh(one, "virsh start web")
    domain.wait_writing(one)
    assert ('"auto-read-only":true' in sh(one, "pgrep -a qemu-system")) == (domain.format == "qcow2")
    domain.migrate(one, two)
    domain.migrate(two, one, "--p2p")
    assert domain.writers() == ["node1", "node2", "node1"]
    if domain.format == "raw":
        offsets = [each.offset for each in domain.writes()]
        assert offsets == list(range(offsets[0], offsets[-1] + 1, 512)), "a write is missing, or came twice"


def test_a_saved_guest_is_not_restored_while_it_runs_elsewhere(hosts: Hosts, domain: Domain) -> None:
    one, two = hosts.nodes
    sh(two, "virsh start web")
    domain.wait_writing(two)
    sh(two, "virsh managedsave web && cp /var/lib/libvirt/qemu/save/web.save /run/web.save")
    sh(one, "virsh start web")
    domain.wait_writing(one)
    for command in ("start web", "restore /run/web.save"):
        before = len(records(two))
        assert not two.run(f"virsh {command}", 600).ok
        refused = [r for r in records(two)[before:] if r.get("effect") == "refuse" and "qemu" in r["caller"]["comm"]]
        assert "in use on node-1" in refused[0]["reason"]
        assert sh(two, "virsh domstate web") == "shut off"
    domain.wait_writing(one)
    assert domain.writers() == ["node2", "node1"]
    sh(one, "virsh destroy web")
    sh(two, "virsh restore /run/web.save")  # the same way works when the disk is free
    domain.wait_writing(two)


@pytest.mark.parametrize("domain", ["raw"], indirect=True)
def test_another_job_of_libvirt_is_no_migration(hosts: Hosts, domain: Domain) -> None:
    one, two = hosts.nodes
    sh(two, "virsh start web")
    domain.wait_writing(two)
    sh(two, "virsh managedsave web")
    one.put("/run/backup.xml", BACKUP)
    sh(one, "virsh start web && virsh backup-begin web /run/backup.xml")
    since = sh(one, "date +@%s")
    assert not two.run("virsh start web", 600).ok
    assert "Backup" in sh(one, "virsh domjobinfo web")
    assert "libvirt does not migrate it" in sh(one, f"journalctl -u enforcerd --since {since}")
    assert domain.writers() == ["node2", "node1"]
