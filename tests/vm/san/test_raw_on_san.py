# SPDX-License-Identifier: GPL-2.0-or-later
"""Raw commands through multipath maps, single paths and NVMe's devices. The array's record is the judge."""

from __future__ import annotations

import pytest
from lab_paths import made, works

from tools.lab import pace
from tools.lab.san.fabric import ISCSI, NVME
from tools.lab.san.stacks import Layer
from tools.lab.uses import raw
from tools.lab.uses.raw import EPERM, SG_RAW, Witness, character_device, sender

WAITING = ("submit", "cmd", "cmd64", "cmd64-vec")
NOT_WAITING = ("cmd-32", "uring", "uring-vec")
UNKNOWN_TO_THE_ARRAY = ("status 1", "status 2")  # nvmet can neither format nor delete, and says so


@pytest.fixture
def witness(san):
    raw.furnish(san)
    return Witness(san, lambda node: san.array.writes(node=node))


def nvme_files(san, node, volume):
    """The block device of a namespace, and its character device."""
    block = node.run(f"realpath {san.initiators[node].device(volume)}", check=True).out.strip()
    return block, block.replace("/nvme", "/ng")


def test_a_map_and_each_path_need_the_lease_and_the_standbys_tools_need_none(san, witness):
    one, two = san.nodes
    whole = san.initiators[one].device(san.lun)

    def files(node):
        first, second, third = san.initiators[node].disks(san.lun)
        return whole, first, character_device(node, second, "scsi_generic"), character_device(node, third, "bsg")

    with (
        sender(one, f"sg-io write {whole}") as write,
        sender(one, f"cmd write {nvme_files(san, one, san.namespace)[1]}") as other,
    ):
        assert (write(), other()) == ("ok", "ok")
        for theirs, ours in zip(files(two), files(one), strict=True):
            assert witness.refused(two, SG_RAW.format(theirs))["holder"]["node"] == "node-1"
            witness.changes(one, SG_RAW.format(ours))

        since, (_, disk, generic, _) = san.now_ns(two), files(two)
        block, character = nvme_files(san, two, san.namespace)
        two.put("/run/smartd.conf", f"{generic} -d scsi -T permissive -H\n{disk} -d scsi -T permissive -H\n")
        looks = (
            "smartd -q onecheck -c /run/smartd.conf -s - -A - | grep -c 'Device:.*opened'",
            f"smartctl -d scsi -i {generic}",
            f"sg_persist -n -i -k {generic}",
            f"sg_raw -r 512 {generic} 28 0 0 0 0 8 0 0 1 0",
            "multipathd reconfigure && multipath -ll",
            f"nvme list | grep {block}",
            f"nvme id-ns {character} && nvme id-ctrl /dev/nvme0 && nvme smart-log /dev/nvme0",
            f"fence_scsi -o on -k 2 -d {whole} && fence_scsi -o status -k 2 -d {whole}",
        )
        for command in looks:
            works(san, two, command, 120)
        san.initiators[two].wait_for(san.lun)
        assert [each for each in san.new_records(two, since) if each["effect"] != "permit"] == []
        works(san, two, f"sg_persist -n --out --clear --param-rk=2 {generic}")
        assert san.array.writes(node=two) == []

        san.initiators[one].logout(ISCSI, 1, 2)  # the map's file keeps the lease, whichever paths go
        san.initiators[one].wait_for(san.lun, (3,))
        pace.until(30, lambda: write() == "ok", "the map takes no command")
        assert san.leases_on(san.lun)
    san.wait_unleased(san.lun)
    for each in files(two):
        witness.changes(two, SG_RAW.format(each))
    san.wait_unleased(san.lun)


def test_a_volume_passes_commands_to_the_whole_lun(san, witness):
    one, two = san.nodes
    stack = made(san, Layer.VOLUME, san.lun)
    command = SG_RAW.format(stack.device).replace(" 00 00 00 08 ", " 00 03 00 00 ")  # free space of the group
    works(san, one, stack.mount)
    witness.fails(two, command)
    witness.changes(one, command)
    works(san, one, stack.umount)
    san.wait_unleased(san.lun)
    witness.changes(two, command)


def test_each_access_method_of_nvme_needs_the_lease_of_its_own_namespace(san, witness):
    one, two = san.nodes
    second = san.array.create("second", NVME, 16, lun=2)
    for initiator in san.initiators.values():
        initiator.rescan(NVME)
        initiator.wait_for(second)
    ours, theirs, free = (
        nvme_files(san, *each) for each in ((one, san.namespace), (two, san.namespace), (two, second))
    )
    with sender(one, f"cmd write {ours[1]}") as write:
        assert write() == "ok"
        for way in (*WAITING, *NOT_WAITING):
            for kind in (1,) if "uring" in way else (0, 1):
                works(san, two, f"/run/send {way} read {theirs[kind]}")
                witness.refused(two, f"/run/send {way} write {theirs[kind]}")
                witness.changes(one, f"/run/send {way} write {ours[kind]}")
        witness.fails(two, f"nvme write-zeroes {theirs[1]} -n 1 -s 8 -c 0")
        witness.fails(two, f"nvme dsm {theirs[1]} -n 1 -d -s 8 -b 8")

        with sender(two, f"uring write {free[1]}") as by_uring:
            since = san.now_ns(two)
            assert by_uring() == EPERM and "io_uring" in san.only_record(two, since)["reason"]
            with sender(two, f"cmd write {free[1]}") as by_ioctl:
                assert (by_ioctl(), by_uring()) == ("ok", "ok")
            two.run("sleep 7")
            assert san.leases_on(second) and by_uring() == "ok"
        san.wait_unleased(second)

        for dev in "/dev/nvme0", "/dev/nvme1", *free:
            assert witness.refused(two, f"/run/send cmd format {dev} 1")["holder"]["node"] == "node-1"
            witness.fails(two, f"/run/send cmd64 format {dev} 0xffffffff")
            assert two.run(f"/run/send cmd format {dev} 2").out.strip() in UNKNOWN_TO_THE_ARRAY
        witness.fails(two, "nvme delete-ns /dev/nvme0 -n 1")
        witness.fails(two, "nvme admin-passthru /dev/nvme0 --opcode=0x84 --cdw10=2")  # Sanitize
        san.wait_unleased(second)
        with sender(one, "cmd format /dev/nvme0 1") as format_own:
            assert format_own() in UNKNOWN_TO_THE_ARRAY and not san.leases_on(second)
    san.wait_unleased(san.namespace)
    assert not san.array.writes(san.namespace, two)
    with sender(two, "cmd format /dev/nvme0 0xffffffff") as format_all:
        assert format_all() in UNKNOWN_TO_THE_ARRAY
        two.run("sleep 7")
        assert san.leases_on(san.namespace) and san.leases_on(second)
    san.wait_unleased(san.namespace)
    san.wait_unleased(second)
