# SPDX-License-Identifier: GPL-2.0-or-later
"""A format needs the leases of the namespaces that it erases. QEMU's controller really formats, unlike the SAN's."""

from __future__ import annotations

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.machines.disk import SharedDisk
from tools.lab.uses import raw
from tools.lab.uses.raw import Witness, sender

POLICY = '[[rule]]\nid = "nvme"\non = ["write-open"]\nmatch = { device = ["eui-*", "nvme*"] }\nwait = "0s"\n'
NOBODY = (0,)  # as a SCSI disk


class WithNvme(Cluster):
    """Each node has a controller of its own with the same two namespaces. The driver gives them no multipath head."""

    def _disks(self):
        self.namespaces = [SharedDisk(f"namespace{number}", 8 << 20, nodes=NOBODY) for number in (1, 2)]
        return self.namespaces

    def __init__(self, kernel):
        super().__init__(kernel, policy=POLICY, members=1, save=False)
        for node in self.nodes:
            node.qemu += ("-device", "nvme,id=nvme,serial=LAB")
            for number, disk in enumerate(self.namespaces, 1):
                server = f"server.type=unix,server.path={self.lab.workdir}/{disk.name}.sock,export={node.name}"
                node.qemu += ("-blockdev", f"nbd,node-name={disk.name},{server},discard=unmap")
                node.qemu += (
                    "-device",
                    f"nvme-ns,drive={disk.name},nsid={number},shared=off,eui64={0x5A << 56 | number}",
                )


@pytest.fixture
def pair(request):
    with WithNvme(request.config.getoption("--kernel")) as made:
        raw.furnish(made)
        for node in made.nodes:
            node.run("modprobe nvme", check=True)
            pace.until(60, lambda node=node: all(made.state_of(node, f"nvme0n{n}") for n in (1, 2)), "no namespace")
        yield made


def block(node, nsid):
    """The driver scans the namespaces side by side, so their names need not follow their ids."""
    return "/dev/" + node.run(f"grep -lx {nsid} /sys/block/nvme0n*/nsid", check=True).out.split("/")[3]


def generic(node, nsid):
    return block(node, nsid).replace("/nvme", "/ng")


def test_a_format_erases_only_what_is_free_or_leased_here(pair):
    one, two = pair.nodes
    first, second = (Witness(pair, disk.writes_of) for disk in pair.namespaces)
    both = Witness(pair, lambda node: [*first.writes(node), *second.writes(node)])
    formats = [f"nvme format --force -n 1 {dev}" for dev in (block(two, 1), generic(two, 1), "/dev/nvme0")]
    format_all, by_uring = "nvme format --force -n 0xffffffff /dev/nvme0", "/run/send uring format /dev/nvme0 1"
    with sender(one, f"cmd write {generic(one, 1)}") as write:
        assert write() == "ok"
        for command in (*formats, f"/run/send cmd format {generic(two, 2)} 1"):
            assert "in use on node-1" in both.refused(two, command)["reason"], command
        both.fails(two, by_uring)
        both.fails(two, format_all)
        second.changes(two, "nvme format --force -n 2 /dev/nvme0")
        assert not first.writes(two)
        with sender(two, f"cmd write {generic(two, 2)}") as other:
            assert other() == "ok"
            first.changes(one, formats[-1])
            both.fails(one, format_all)
        pair.wait_free(two, block(two, 2))
        with sender(one, f"cmd write {generic(one, 2)}") as other:
            assert other() == "ok"
            first.changes(one, by_uring)
    pace.until(30, lambda: not pair.leases(two), "a lease stays")
    for command in formats:
        first.changes(two, command)
    second.changes(two, format_all)
    pace.until(30, lambda: not pair.leases(two), "a lease stays")
    assert pair.alarms() == {}
