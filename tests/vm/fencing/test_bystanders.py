# SPDX-License-Identifier: GPL-2.0-or-later
"""node-1 has its system on one partition of a LUN that knows reservations, and node-2 mounts the other one."""

import pytest

from enforcer.model.disks.disk_facts import uses_in
from tools.lab import pace
from tools.lab.servers import iscsi
from tools.lab.uses import ways

pytestmark = [pytest.mark.disruptive, pytest.mark.usefixtures("spoils")]

OFF = """
[[rule]]
id = "off"
mode = "off"
on = ["mount", "swap", "write-open", "dm-load", "loop"]
match.device = "wwn-*"
"""
M = ways.MOUNT_POINT
WRITE = "dd if=/dev/urandom of=/boot/f bs=4096 count=4 oflag=direct conv=fsync"


def _published(cluster):
    return uses_in(cluster.lab.etcd.records("/enforcer/lab/seen/")["/enforcer/lab/seen/node-1"].value["luns"])


def _findings(cluster, node):
    found = cluster.ask(node, "status")["findings"]
    return {x["code"]: x["message"] for x in found if x["code"] in ("reservation-missing", "no-takeover")}


def _promised(cluster, node):
    return [x["guarantee"] for x in cluster.leases(node) if x["resource"].startswith("wwn-0x6001405")]


def test_the_system_of_a_peer_stays_writable_and_the_lun_is_reserved_once_that_has_left(story, cluster, one, two):
    """The root of a guest is in its memory, so /boot stands for it. As at a boot, no lease is taken for the mount."""
    iscsi.export(two)
    mine = iscsi.login(one)
    one.put("/run/policy.d/05-off.toml", OFF, 0o644)
    cluster.ask(one, "policy-reload")
    story.works(one, f"printf ',24M\\n,\\n' | sfdisk -q {mine} && mkfs.ext4 -qF {mine}1 && mkfs.ext4 -qF {mine}2")
    story.works(one, f"mkdir -p /boot && mount {mine}1 /boot")
    pace.until(30, lambda: [use.system for use in _published(cluster)] == [True], lambda: _published(cluster))
    story.works(one, "rm /run/policy.d/05-off.toml")
    cluster.ask(one, "policy-reload")
    spare = f"{iscsi.login(two)}2"
    pace.until(30, lambda: two.run(f"test -b {spare}").ok, "the partition does not appear")

    story.works(two, f"mount {spare} {M} && cp /etc/passwd {M}/f && sync {M}/f")
    story.works(one, WRITE)
    assert "No SPC-3 Reservation holder" in iscsi.holder(two) and _promised(cluster, two) == ["none"]
    ((code, message),) = _findings(cluster, two).items()
    assert code == "reservation-missing" and "the system of node-1 lives on" in message

    story.works(one, "umount /boot")
    pace.until(60, lambda: list(_findings(cluster, two)) == ["no-takeover"], lambda: _findings(cluster, two))
    story.works(two, f"umount {M}")
    cluster.wait_free(two, spare)
    story.works(two, f"mount {spare} {M}")
    assert "lab:node2" in iscsi.holder(two) and "No SPC-3 Reservation holder" not in iscsi.holder(two)
    assert _promised(cluster, two) == ["reservation"] and not _findings(cluster, two)
