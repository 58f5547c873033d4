# SPDX-License-Identifier: GPL-2.0-or-later
"""A raw SCSI command that changes data needs the lease of the whole disk. The storage's log is the judge."""

from __future__ import annotations

from functools import partial

import pytest

from tools.lab import pace
from tools.lab.uses import raw
from tools.lab.uses.raw import EPERM, SG_RAW, Witness, character_device, sender
from tools.lab.uses.ways import MOUNT_POINT

WAITING = (("sg-io", ""), ("send-command", ""), ("packet", ""), ("sg-io", "scsi_generic"), ("sg-io-v4", "bsg"))
NOT_WAITING = (("sg-io-32", ""), ("sg-io-32", "scsi_generic"))
# A real guest without a system: its boot sector has the BIOS write block 8 of the second disk, and halts.
BOOT_SECTOR = bytes.fromhex("31c08ec0 b80103 bb007c b90900 ba8100 cd13 f4ebfd").ljust(510, b"\0") + b"\x55\xaa"
QEMU = (
    "exec qemu-system-x86_64 -M pc -m 16 -accel tcg,tb-size=8 -nodefaults -display none -device virtio-scsi-pci"
    " -drive if=none,id=boot,format=raw,file=/run/boot.img -device scsi-hd,drive=boot,bootindex=0"
    " -drive if=none,id=lun,format=raw,file={} -device {},drive=lun"
)


@pytest.fixture
def witness(cluster):
    raw.furnish(cluster)
    disks = cluster.disk, cluster.xfs, cluster.private
    return Witness(cluster, lambda node: [each for disk in disks for each in disk.writes_of(node)])


def send(node, disk, way, driver, what="write"):
    dev = node.device(disk)
    return f"/run/send {way} {what} {character_device(node, dev, driver) if driver else dev}"


def generic(node, disk):
    return character_device(node, node.device(disk), "scsi_generic")


def holders(cluster, node):
    return [lease["holder"]["node"] for lease in cluster.leases(node)]


def release(cluster, node, disk):
    cluster.wait_free(node, node.device(disk))


def test_each_method_is_refused_on_the_standby_and_works_on_the_holder(request, cluster, story, witness, one, two):
    disk = cluster.disk
    has_uring = request.config.getoption("--kernel") == "newest"
    all_ways = (*WAITING, *NOT_WAITING, *[("uring-bsg", "bsg")] * has_uring)
    with sender(one, f"sg-io write {generic(one, disk)}") as write:
        assert write() == "ok"
        for way in all_ways:
            story.works(two, send(two, disk, *way, "read"))
            witness.refused(two, send(two, disk, *way))
            witness.changes(one, send(one, disk, *way))
        for dev in two.device(disk), generic(two, disk), character_device(two, two.device(disk), "bsg"):
            assert witness.refused(two, SG_RAW.format(dev))["holder"]["node"] == "node-1"
        witness.fails(two, f"sg_dd if=/dev/zero of={generic(two, disk)} bs=512 seek=8 count=1")
        witness.fails(two, f"sg_write_same --10 --lba=8 --num=1 {generic(two, disk)}")
        witness.fails(two, f"sg_unmap --force --lba=8 --num=8 {generic(two, disk)}")
    release(cluster, one, disk)


def test_on_a_free_disk_a_command_takes_the_lease_if_it_can_wait(cluster, witness, two):
    disk = cluster.disk
    cluster.wait_free(two, two.device(disk), states=("free",))
    for way in NOT_WAITING:
        assert "32-bit" in witness.refused(two, send(two, disk, *way))["reason"]
    for command in (*(send(two, disk, *way) for way in WAITING), SG_RAW.format(two.device(disk))):
        since = cluster.now_ns(two)
        witness.changes(two, command)
        assert cluster.only_record(two, since)["effect"] == "permit"
        release(cluster, two, disk)


def test_the_lease_stays_from_the_first_changing_command_until_the_close(cluster, story, witness, one, two):
    disk, mount = cluster.disk, f"mount {story.part(two)} {MOUNT_POINT}"
    with sender(one, f"sg-io read {generic(one, disk)}") as read:
        assert read() == "ok" and holders(cluster, two) == []
        with sender(one, f"sg-io write {generic(one, disk)}") as write:
            assert (write(), write()) == ("ok", "ok")
            assert cluster.state_of(one, one.device(disk))["uses"] == 1
            assert not two.run(f"sleep 7; {mount}").ok and holders(cluster, two) == ["node-1"]
        release(cluster, one, disk)
    story.works(two, mount)
    with sender(one, f"sg-io write {generic(one, disk)}") as write:
        assert write() == EPERM
        story.works(two, f"umount {MOUNT_POINT}")
        cluster.wait_free(two, story.part(two))
        witness.changes(one, SG_RAW.format(one.device(disk)))
        release(cluster, one, disk)  # the refused file keeps nothing
        assert write() == "ok" and holders(cluster, two) == ["node-1"]
    release(cluster, one, disk)


def test_a_partition_or_a_map_passes_commands_to_the_whole_disk_and_needs_its_lease(cluster, story, witness, one, two):
    first, second = story.part(one, 1), story.part(two, 2)
    story.works(one, f"mount {first} {MOUNT_POINT}")
    story.works(two, f"dmsetup create --noudevsync piece --table '0 2048 linear {second} 0' && dmsetup mknodes")
    commands = [SG_RAW.format(dev) for dev in (second, "/dev/mapper/piece")]
    commands.append(SG_RAW.format(second).replace(" -R", ""))  # it opens the partition for writing
    for command in commands:
        witness.fails(two, command)
    story.works(one, f"umount {MOUNT_POINT}")
    cluster.wait_free(one, first)
    for command in commands:
        witness.changes(two, command)
    story.works(two, "dmsetup remove --noudevsync piece")
    pace.until(30, lambda: not cluster.leases(two), "a lease stays")


def test_qemu_keeps_the_lease_of_a_lun_that_it_passes_through(cluster, story, witness, one, two):
    disk = cluster.disk
    one.put("/run/boot.img", BOOT_SECTOR.ljust(1 << 20, b"\0"))
    for dev, device in (one.device(disk), "scsi-block"), (generic(one, disk), "scsi-generic"):
        mark, guest = disk.mark(), one.spawn(QEMU.format(dev, device))
        pace.until(180, partial(disk.writes_of, one, since=mark), guest.output)
        assert holders(cluster, two) == ["node-1"]
        witness.refused(two, SG_RAW.format(two.device(disk)))
        guest.kill("TERM")
        release(cluster, one, disk)


def test_mode_audit_only_records_and_an_unguarded_disk_is_not_asked_about(cluster, story, witness, one, two, spoils):
    since = cluster.now_ns(two)
    for way in (*WAITING, *NOT_WAITING):
        witness.changes(two, send(two, cluster.private, *way))
    assert cluster.new_records(two, since, least=0) == []
    two.put("/run/policy.d/10-san.toml", cluster.policy.replace('"enforce"', '"audit"'))
    assert "generation" in cluster.ask(two, "policy-reload")
    with sender(one, f"sg-io write {generic(one, cluster.disk)}") as write:
        assert write() == "ok"
        for way in ("sg-io", "sg-io-32"):
            since = cluster.now_ns(two)
            witness.changes(two, send(two, cluster.disk, way, "scsi_generic"))
            assert cluster.new_records(two, since)[0]["effect"] == "would-refuse"


def test_the_file_of_a_disk_that_has_gone_is_no_use_of_the_next_disk(cluster, witness, one, two, spoils):
    disk = cluster.disk
    before = one.device(disk), generic(one, disk)
    with sender(one, f"sg-io write {before[1]}") as write:
        assert write() == "ok"
        one.unplug(disk)
        one.plug(disk)
        assert one.device(disk) == before[0] and generic(one, disk) != before[1]
        release(cluster, one, disk)
        with sender(two, f"sg-io write {generic(two, disk)}") as other:
            assert other() == "ok" and write() != "ok"
            witness.refused(one, SG_RAW.format(generic(one, disk)))
        release(cluster, two, disk)
    witness.changes(one, SG_RAW.format(generic(one, disk)))
    release(cluster, one, disk)
    assert cluster.state_of(one, one.device(disk))["uses"] == 0


def test_a_descriptor_without_its_lease_is_stopped_by_the_read_only_flag(cluster, witness, one, two, spoils):
    """That flag is how the daemon stops a use which it cannot cut off. This one has begun in mode audit."""
    disk, policy = cluster.disk, "/run/policy.d/10-san.toml"
    with sender(two, f"sg-io write {generic(two, disk)}") as holder:
        assert holder() == "ok"
        two.run(f"blockdev --setro {two.device(disk)}", check=True)
        assert holder() == "ok"
        one.put(policy, cluster.policy.replace('"enforce"', '"audit"'))
        assert "generation" in cluster.ask(one, "policy-reload")
        with sender(one, f"sg-io write {generic(one, disk)}") as write:
            assert write() == "ok"
            one.put(policy, cluster.policy)
            assert "generation" in cluster.ask(one, "policy-reload") and write() == "ok"
            one.run(f"blockdev --setro {one.device(disk)}", check=True)
            before = witness.writes(one)
            assert write() == EPERM and witness.writes(one) == before


def test_without_store_or_daemon_a_holder_goes_on_and_nobody_begins(cluster, story, witness, one, two, spoils):
    disk = cluster.disk
    with sender(one, f"sg-io write {generic(one, disk)}") as write:
        assert write() == "ok"
        for node in one, two:
            node.run("kill -STOP $(pgrep -f '[e]nforcer.keeper.main')", check=True)  # it would start the daemon again
            cluster.stop_daemon(node, "KILL")
        witness.changes(one, SG_RAW.format(one.device(disk)))
        for way in WAITING:
            witness.fails(two, send(two, disk, *way))
            witness.changes(two, send(two, cluster.private, *way))
            story.works(two, send(two, disk, *way, "read"))
        one.run(f"sleep {cluster.ttl_s}", 60)  # no keeper moves the deadline
        before = len(witness.writes(one))
        assert write() == "ok" and len(witness.writes(one)) > before
        witness.fails(one, SG_RAW.format(one.device(cluster.xfs)))
