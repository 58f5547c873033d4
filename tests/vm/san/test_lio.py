# SPDX-License-Identifier: GPL-2.0-or-later
"""Evictions on LIO, whose abort misses some writes of the old holder, and hangs on a command of the new one."""

from __future__ import annotations

import sys

import pytest
from lab_paths import one_path, works
from lab_reserved import fails, opens, other_daemon, roles, taken_over, writer, writers, writes_on

from tools.lab import pace
from tools.lab.machines.images import CHECKOUT
from tools.lab.san.fabric import node_address

# Two partitions. The block at 16 MiB of each lies on the device "slow", so a test can hold just these, and flushes.
PARTITIONED = """
set -e
dmsetup create --noudevsync slow --table "0 262144 linear /dev/sda 0"
dmsetup mknodes
dmsetup reload lun <<END
0 34816 linear /dev/sda 0
34816 8 linear /dev/mapper/slow 34816
34824 49144 linear /dev/sda 34824
83968 8 linear /dev/mapper/slow 83968
83976 178168 linear /dev/sda 83976
END
dmsetup resume --noudevsync lun
printf '1MiB,24MiB\\n25MiB,24MiB\\n' | sfdisk -q --no-reread --no-tell-kernel /dev/mapper/lun
sync
"""
# The lab's QEMU cannot reach the array. So this daemon is only told that a hypervisor is its initiator.
AS_GUEST = """
import sys
from enforcer.daemon.main import main
from enforcer.storage.reservations import targets
targets.is_passed_through = lambda *_: True
sys.exit(main())
"""
REGISTERED = "cat /sys/kernel/config/target/core/iblock_0/lun/pr/res_pr_registered_i_pts"
RESET = "import fcntl; fcntl.ioctl(0, 0x2284, bytes([1, 1, 0, 0]))"  # SG_SCSI_RESET of the LUN alone
RENAMED = """
from tools.lab.san import target
plain = target._set
brand = {"vendor_id": "ACME", "product_id": "Vault", "company_id": "0x123456"}
target._set = lambda place, **values: plain(place, **values, **(brand if place.name == "wwn" else {}))
target.create("renamed", 2, "iscsi", 2 << 20, 2048, [0, 0])
result = target.attach("renamed", 2, "iscsi", 1, 1)
"""
EVIDENCE = """
from pathlib import Path
from enforcer.storage.reservations.targets import is_passed_through, lio_evidence
result = {
    (disk / "device/vendor").read_text().strip(): [f(Path("/"), disk.name) for f in (lio_evidence, is_passed_through)]
    for disk in Path("/sys/block").glob("sd*")
}
"""


def partitions(san):
    san.array.machine.run(PARTITIONED, 120, check=True)
    whole = san.initiators[san.nodes[0]].device(san.lun)
    for node in san.nodes:
        works(san, node, f"kpartx -u -p -part {whole} && udevadm settle")
    return f"{whole}-part1", f"{whole}-part2"


def held_write(san, node, partition):
    """Write the node's name to the slow block, and return when the array has that write."""
    mark = san.array.mark()
    running = node.spawn(f"echo {node.name} | dd of={partition} bs=4k seek=4096 oflag=direct conv=notrunc,sync")
    pace.until(30, lambda: any(w.offset in (17 << 20, 41 << 20) for w in san.array.writes(since=mark)), "no write")
    return running


def barred_by(san, node, device):
    """Cut node-1 off from the store, and return the command that has begun to evict it."""
    san.let_callers_wait()
    san.nodes[0].link(False)
    taker = node.spawn(f"until {opens(device)}; do sleep 1; done")
    pace.until(san.ttl_s + 30, lambda: roles(san, san.lun)["node-1"] != "writer", lambda: san.roster(san.lun))
    return taker


@pytest.mark.parametrize("first", ["taker", "holder"])
def test_an_eviction_waits_for_the_old_write_and_the_takers_other_partition_works_on(reserved, first):
    """An abort would not wait if the taker has reserved ``first``. Otherwise it would hang on the taker's own write."""
    san, (one, two) = reserved, reserved.nodes
    one_path(san, two)
    part = dict(zip(san.nodes, partitions(san), strict=True))
    running = {node: writer(node, part[node], insist=True) for node in ((two, one) if first == "taker" else (one, two))}
    san.array.machine.run("dmsetup suspend --noflush --nolockfs --noudevsync slow", check=True)
    held_write(san, one, part[one])
    own = held_write(san, two, part[two])
    taker = barred_by(san, two, part[one])
    pace.until(30, lambda: one.name not in san.array.machine.run(REGISTERED, check=True).out, "no preempt", every_s=1)
    assert taker.runs_after(4) and roles(san, san.lun)["node-1"] == "barred"

    san.array.machine.run("dmsetup resume --noudevsync slow", check=True)
    assert (taker.wait(60), own.wait(60)) == (0, 0)
    assert san.array.read(san.lun, 41 << 20, len(two.name)) == two.name.encode()
    fails(running[one])
    writes_on(running[two])
    assert "ping timeout" not in two.run("dmesg").out


def test_a_reset_costs_another_node_no_pending_write(reserved):
    """The lab has two nodes. So node-1 stands for a third, and node-2 sends only the reset of an eviction."""
    san, (one, two) = reserved, reserved.nodes
    first, _ = partitions(san)
    running = writer(one, first)
    san.array.machine.run("dmsetup suspend --noflush --nolockfs --noudevsync slow", check=True)
    pending = held_write(san, one, first)
    reset = two.spawn(f"{sys.executable} -ISc '{RESET}' <{san.initiators[two].disks(san.lun)[0]}")
    assert reset.runs_after(3)
    san.array.machine.run("dmsetup resume --noudevsync slow", check=True)
    assert (reset.wait(60), pending.wait(60)) == (0, 0)
    writes_on(running)
    assert "Failing path" not in one.run("dmesg").out


def test_a_dead_holder_whose_connections_have_closed_is_replaced(reserved):
    san, (one, two) = reserved, reserved.nodes
    devices = [san.initiators[one].device(volume) for volume in (san.lun, san.namespace)]
    for device in devices:
        writer(one, device)
    one.power_off()
    san.array.machine.run(f"ss -K dst {node_address(1)}", check=True)
    assert not san.array.machine.run(f"ss -Htn dst {node_address(1)}", check=True).out
    for device in devices:
        taken_over(san, two, opens(device))
    assert writers(san, san.lun) == writers(san, san.namespace) == [one.name, two.name]


def test_a_guest_aborts_only_after_its_own_read_has_ended(reserved):
    san, (one, two) = reserved, reserved.nodes
    device = san.initiators[one].device(san.lun)
    other_daemon(san, two, AS_GUEST)
    one_path(san, two)
    running = writer(one, device, insist=True)
    san.array.hold(san.lun)
    taker = barred_by(san, two, device)
    assert taker.runs_after(4)
    san.array.let_go(san.lun)
    assert taker.wait(60) == 0
    fails(running)
    assert writers(san, san.lun) == [one.name, two.name]


def test_lio_is_known_under_another_name_and_a_hypervisors_disk_as_such(reserved):
    san, one, array = reserved, reserved.nodes[0], reserved.array.machine
    array.py(RENAMED, 60)
    works(san, one, "iscsiadm -m session --rescan && udevadm settle")
    for machine in (one, array):
        machine.ask({"import": "enforcer.storage.reservations.targets", "from": str(CHECKOUT)}, 120)
    assert one.py(EVIDENCE, 60) == {"LIO-ORG": ["its vendor", False], "ACME": ["its identification page", False]}
    assert array.py(EVIDENCE, 60) == {"QEMU": ["", True]}
