# SPDX-License-Identifier: GPL-2.0-or-later
"""Ordinary incidents cost a healthy holder nothing, and give no second writer. The array's record is the judge."""

from __future__ import annotations

from lab_paths import QUEUE_FOR_EVER, one_plain_disk, portals, refusal, restart, works
from lab_reserved import (
    alarms,
    end,
    fails,
    guarantees,
    nothing_left,
    opens,
    paused,
    roles,
    taken_over,
    writer,
    writers,
    writes_on,
)

from tools.lab import pace
from tools.lab.san.fabric import ISCSI, PORTALS
from tools.lab.san.stacks import Layer, Stack

# The array plays a hypervisor: it attaches the volume to itself, and passes that one disk's commands on to both nodes.
PASS_THROUGH = """set -e
modprobe -a tcm_loop target_core_pscsi sd_mod
cd /sys/kernel/config/target
loop=loopback/naa.5001405000000001/tpgt_1
mkdir -p $loop/lun/lun_0 core/pscsi_0/guests
printf naa.5001405000000002 >$loop/nexus
ln -s $PWD/core/iblock_0/guests $loop/lun/lun_0/disk
address=$(cat $loop/address):0
until [ -b "/dev/$(ls /sys/class/scsi_device/$address/device/block)" ]; do sleep 0.2; done
printf scsi_host_id=%s,scsi_channel_id=%s,scsi_target_id=%s,scsi_lun_id=%s ${address//:/ } >core/pscsi_0/guests/control
printf /dev/%s $(ls /sys/class/scsi_device/$address/device/block) >core/pscsi_0/guests/udev_path
until echo 1 >core/pscsi_0/guests/enable; do sleep 0.5; done
cd iscsi/iqn*/tpgt_1
mkdir lun/lun_50
ln -s /sys/kernel/config/target/core/pscsi_0/guests lun/lun_50/disk
for acl in acls/*; do mkdir $acl/lun_5; ln -s $PWD/lun/lun_50 $acl/lun_5/disk; done
"""


def refused_for(san, node, command, words):
    """Repeat a command that must fail, until the refusal has these words."""
    last = []
    pace.until(60, lambda: last.append(refusal(san, node, command)["reason"]) or words in last[-1], lambda: last[-1])


def test_a_guest_evicts_no_holder_that_has_the_same_path(reserved):
    san, (one, two) = reserved, reserved.nodes
    volume = san.array.create("guests", ISCSI, 64)
    san.array.machine.run(PASS_THROUGH, 120, check=True)
    device = san.initiators[one].device(volume)
    for initiator in san.initiators.values():
        initiator.rescan(ISCSI)
        initiator.wait_for(volume, (1,))
    running = writer(one, device)
    assert guarantees(san, volume) == ["reservation"]
    with paused(one):
        refused_for(san, two, opens(device), "cannot tell this node from node-1: both have one path")
        assert roles(san, volume) == {"node-1": "writer"}
    writes_on(running)
    assert alarms(san, one) == []
    # The record knows only the hypervisor. The holder writes zeros, and the other node would not.
    boot_id = one.boot_id
    one.power_off()
    assert not any(san.array.read(volume, 0, 4096))
    works(san, two, san.cli(f"fence confirm node-1 --boot-id {boot_id} --yes --force"))
    taken_over(san, two, opens(device))
    assert any(san.array.read(volume, 0, 4096))


def test_a_path_that_is_mapped_again_fails_no_write_and_all_paths_return_without_the_store(reserved):
    san, (one, two), volume = reserved, reserved.nodes, reserved.lun
    initiator, stack = san.initiators[one], Stack(Layer.BARE, volume)
    initiator.configure(QUEUE_FOR_EVER)
    works(san, one, f"mkfs.ext4 -qF -E nodiscard {stack.device} && {stack.mount}")
    running = writer(one, f"{stack.place}/busy")
    lost = san.array.spare_portal(volume)
    others = tuple(each for each in PORTALS[ISCSI] if each != lost)

    def out_of_map(count):
        table = f"dmsetup deps {stack.device}"
        pace.until(60, lambda: one.run(table).out.startswith(f"{3 - count} dep"), lambda: one.run(table).out)

    san.array.portal(ISCSI, lost, on=False, nodes=(1,))
    out_of_map(1)
    san.array.map(volume, 0, portals=(lost,))
    assert len(san.reserved(two, volume).keys) == 2
    san.array.portal(ISCSI, lost, on=True, nodes=(1,))
    initiator.wait_for(volume)
    assert ["has lost its key" in each for each in alarms(san, one)] == [True]
    for portal in others:  # so the writes go by that path
        san.array.portal(ISCSI, portal, on=False, nodes=(1,))
    out_of_map(2)
    writes_on(running)

    one.link(False)
    san.array.portal(ISCSI, lost, on=False, nodes=(1,))
    initiator.wait_for(volume, ())
    out_of_map(2)
    portals(san, ISCSI, on=True)
    initiator.wait_for(volume)
    mark = san.array.mark()
    writes_on(running)
    assert writers(san, volume, mark) == [one.name] and len(alarms(san, one)) == 1


def test_the_mark_of_an_evicted_node_refuses_nothing_and_that_of_a_stranger_prevents_the_eviction(reserved):
    """The hosts are node1 and node2, and the nodes are node-1 and node-2."""
    san, (one, two), volume = reserved, reserved.nodes, reserved.lun
    stack, strange = Stack(Layer.BARE, volume), Stack(Layer.BARE, san.namespace)
    for each in (stack, strange):
        works(san, one, f"mkfs.ext4 -qF -O mmp -E nodiscard,mmp_update_interval=1 {each.device}")
    works(san, one, stack.mount, 120)
    works(san, one, f"hostname stranger && {strange.mount}", 120)  # a mark keeps the name that it began with
    with paused(one):
        refused_for(san, two, strange.mount, "it was not evicted: nvme")
        assert "mounted on stranger" in san.records(two)[-1]["reason"]
        assert roles(san, strange.volume) == {"node-1": "writer"}
        taken_over(san, two, f"true 9<>{stack.device}")
        san.wait_unleased(volume)
        restart(san, two)
        works(san, two, f"{stack.mount} && sync -f {stack.place}", 120)
    pace.until(60, lambda: alarms(san, one), "no alarm")
    assert writers(san, volume) == [one.name, two.name]


def test_an_evicted_node_stops_its_raw_users_and_writes_on_elsewhere(reserved):
    """The array forgets afterwards, so only the node itself can have stopped them."""
    san, (one, two) = reserved, reserved.nodes
    kept = san.array.create("kept", san.namespace.transport, 16, lun=2)
    for initiator in san.initiators.values():
        initiator.rescan(kept.transport)
        initiator.wait_for(kept)
    volumes, device, boot_id = (san.lun, san.namespace), san.initiators[one].device, one.boot_id
    running = [writer(one, device(volume), insist=True) for volume in volumes]
    healthy = writer(one, device(kept))
    with paused(one):
        for volume in volumes:
            taken_over(san, two, opens(device(volume)))
    pace.until(60, lambda: sum(r.get("kind") == "cut" for r in san.records(one)) == 2, lambda: san.records(one)[-3:])
    writes_on(healthy)
    end(healthy)
    two.pause()  # it would reserve again
    mark = san.array.mark()
    for volume in volumes:
        san.array.forget_reservations(volume)
    pace.until(60, lambda: one.run(f"sg_turs {san.initiators[one].disks(san.lun)[0]}").ok, "the paths stay down")
    for each in running:
        before = each.output().count("failed")
        pace.until(30, lambda each=each, before=before: each.output().count("failed") > before + 10, each.output)
        end(each)
    assert [write for volume in volumes for write in san.array.writes(volume, one, since=mark)] == []
    two.resume()
    for volume in volumes:
        taken_over(san, one, opens(device(volume)))
    assert one.run("cat /proc/sys/kernel/random/boot_id").out.strip() == boot_id


def test_the_plain_disk_of_an_evicted_node_goes_and_comes_back(reserved):
    san, (one, two), volume = reserved, reserved.nodes, reserved.lun
    running = writer(one, one_plain_disk(san, one), insist=True)
    assert san.ask(two, "evict", node="node-1").get("off") is True
    pace.until(60, lambda: not san.initiators[one].disks(volume), "its disk stays")
    fails(running)
    end(running)
    (disk,) = pace.until(60, lambda: san.initiators[one].disks(volume), "its disk does not come back")
    nothing_left(san, volume, two)
    taken_over(san, one, opens(disk))
