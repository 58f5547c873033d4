# SPDX-License-Identifier: GPL-2.0-or-later
"""The SAN does what the other cases ask of it, and its record of writes is true.

The gate is down here: these cases are about the lab.
"""

from __future__ import annotations

import time
from collections import Counter

import pytest

from tools.lab import pace
from tools.lab.ends import GATE_DOWN
from tools.lab.machines.vm import LostVM
from tools.lab.san import keys
from tools.lab.san.fabric import ISCSI, NVME, PORTALS
from tools.lab.san.record import RecordError

MIB = 1 << 20
CLOCKS_S = 0.5  # the array's clock is read by a round trip
IDENTITIES = (
    "/etc/iscsi/initiatorname.iscsi",
    "/sys/class/iscsi_session/session1/initiatorname",
    "/sys/class/nvme/nvme0/hostnqn",
    "/sys/class/nvme/nvme0/hostid",
    "/etc/machine-id",
    "/sys/class/dmi/id/product_uuid",
)


@pytest.fixture(params=[ISCSI, NVME])
def volume(request, san):
    for node in san.nodes:
        node.run(GATE_DOWN, check=True)
    return san.lun if request.param == ISCSI else san.namespace


def write(san, node, volume, mib=0):
    """Write the node's name into one block, past every cache."""
    device = san.initiators[node].device(volume)
    command = f"dd of={device} bs=4k seek={mib * 256} conv=sync,notrunc oflag=direct"
    node.run(command, 120, stdin=node.name.encode(), check=True)
    assert san.array.read(volume, mib * MIB, 6) == node.name.encode() + b"\0"


def sectors(ranges):
    """How often each sector was changed."""
    return Counter(sector for offset, count in ranges for sector in range(offset // 512, (offset + count) // 512))


def test_no_two_nodes_have_the_same_identity(san):
    for path in IDENTITIES:
        assert len({node.get(path).strip() for node in san.nodes} - {b""}) == 2, path


def test_the_record_names_node_place_and_time_of_each_change(san, volume):
    one, two = san.nodes
    device, pool = san.initiators[one].device(volume), san.array.pool
    mark, below, began_s = san.array.mark(), pool.mark(), time.time()
    write(san, one, volume, 1)
    write(san, two, volume, 2)
    one.run(f"dd if={device} of=/dev/null bs=1M count=4 iflag=direct", check=True)
    one.run(f"blkdiscard -f --zeroout -o 3M -l 64K {device}", check=True)
    two.run(f"blkdiscard -f -o 4M -l 2M {device}", check=True)
    ended_s, found = time.time(), san.array.writes(since=mark)
    assert [(w.node, w.volume, w.kind, w.offset, w.count) for w in found] == [
        ("node1", volume.name, "write", 1 * MIB, 4096),
        ("node2", volume.name, "write", 2 * MIB, 4096),
        ("node1", volume.name, "zero", 3 * MIB, 65536),
        ("node2", volume.name, "trim", 4 * MIB, 2 * MIB),
    ]
    assert began_s - CLOCKS_S < found[0].at_s < found[3].at_s < ended_s + CLOCKS_S

    one.run(f"mkfs.ext4 -qF {device} && mount {device} /run/m && cp -r /etc/security /run/m; umount /run/m", check=True)
    reached = [(each.offset - volume.start, each.count) for each in pool.writes_of("array", since=below)]
    recorded = [(each.offset, each.count) for each in san.array.writes(volume, since=mark)]
    assert sectors(recorded) == sectors(reached), "by the server below the array"


def test_a_portal_goes_off_and_on_and_a_node_logs_out_and_in(san, volume):
    one, two = san.nodes
    first, *others = PORTALS[volume.transport]
    san.array.portal(volume.transport, first, on=False, nodes=(1,))
    san.initiators[one].wait_for(volume, tuple(others))
    assert san.initiators[two].portals(volume) == [first, *others]
    write(san, one, volume)
    san.array.portal(volume.transport, first, on=True)
    san.initiators[two].logout(volume.transport, *others)
    san.initiators[two].wait_for(volume, (first,))
    write(san, two, volume)
    san.initiators[two].login(volume.transport, *others)
    for node in san.nodes:
        san.initiators[node].wait_for(volume)


def test_a_volume_grows_and_another_takes_its_number(san, volume):
    one = san.nodes[0]
    initiator, mark = san.initiators[one], san.array.mark()
    san.array.grow(volume, 200)
    initiator.rescan(volume.transport)
    size = f"blockdev --getsize64 {initiator.device(volume)}"
    pace.until(30, lambda: one.run(size).out == f"{200 * MIB}\n", "the node keeps the old size")
    write(san, one, volume, 199)

    paths = initiator.disks(volume)
    other = san.array.create("other", volume.transport, lun=0 if volume.transport == ISCSI else 1)
    if volume.transport == ISCSI:  # nothing tells the node: its disk is now another one
        one.run(f"echo x | dd of={paths[0]} bs=4k conv=sync oflag=direct", check=True)
    else:
        initiator.wait_for(other)
        write(san, one, other)
    assert [each.volume for each in san.array.writes(since=mark)] == [volume.name, "other"]


def test_data_record_and_sessions_outlast_a_restart_of_the_array(san):
    one, two = san.nodes
    for node in san.nodes:
        node.run(GATE_DOWN, check=True)
    volumes, mark, boot_id = (san.lun, san.namespace), san.array.mark(), san.array.machine.boot_id
    for volume in volumes:
        write(san, one, volume)
    san.array.restart()
    assert san.array.machine.boot_id != boot_id
    for volume in volumes:
        san.initiators[two].wait_for(volume)
        write(san, two, volume, 1)
        assert two.run(f"dd if={san.initiators[two].device(volume)} count=1 iflag=direct").out.startswith("node1")
    found = san.array.writes(since=mark)
    assert [each.node for each in found] == ["node1", "node1", "node2", "node2"]
    assert found == sorted(found, key=lambda each: each.at_s)


def test_an_array_that_has_crashed_does_not_say_that_nobody_wrote(san):
    san.array.machine.kill()
    with pytest.raises(LostVM):
        san.array.writes()
    with pytest.raises(RecordError):
        san.array.power_on()


def test_a_node_that_boots_again_finds_its_volumes_guarded(san):
    one = san.nodes[0]
    one.power_off()
    san.boot(one)
    for volume in (san.lun, san.namespace):
        device = san.initiators[one].device(volume)
        pace.until(30, lambda device=device: san.state_of(one, device).get("state") == "free", device)


def reserve(san, node, volume):
    """Register the key 7 by one path, to last over a restart where the array can, and reserve."""
    initiator = san.initiators[node]
    if volume.transport == ISCSI:
        out = f"sg_turs {initiator.disks(volume)[0]}; sg_persist --out {initiator.disks(volume)[0]}"
        command = f"{out} --register --param-sark=7 --param-aptpl && {out} --reserve --param-rk=7 --prout-type=5"
    else:
        device = initiator.device(volume)
        command = f"nvme resv-register {device} --nrkey 7 && nvme resv-acquire {device} --crkey 7 --rtype 1"
    node.run(command, check=True)
    return keys.Reserved("WERO" if volume.transport == ISCSI else "WE", 7, (7,))


def test_the_array_forgets_a_reservation_and_lio_restores_one(san, volume):
    one, two = san.nodes
    made, device = reserve(san, one, volume), two.run(f"realpath {san.initiators[two].device(volume)}").out
    assert keys.read(san.initiators[two], volume) == made
    if volume.transport == ISCSI:
        san.array.forget_reservations(volume, restore=True)
        assert keys.read(san.initiators[two], volume) == made
    san.array.forget_reservations(volume)
    assert keys.read(san.initiators[two], volume) == keys.Reserved(None, None, ())
    write(san, two, volume)
    assert two.run(f"realpath {san.initiators[two].device(volume)}").out == device


def test_a_write_stays_in_the_array_until_it_is_released(san, volume):
    one, mark = san.nodes[0], san.array.mark()
    san.array.hold(volume)
    writer = one.spawn(f"echo held | dd of={san.initiators[one].device(volume)} bs=4k conv=sync,notrunc oflag=direct")
    pace.until(30, lambda: bool(san.array.writes(volume, since=mark)), "the write does not arrive")
    assert writer.runs_after(1)
    assert san.array.read(volume, 0, 4) != b"held"
    san.array.let_go(volume)
    assert writer.wait(30) == 0
    assert san.array.read(volume, 0, 4) == b"held"
