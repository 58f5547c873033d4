# SPDX-License-Identifier: GPL-2.0-or-later
"""Only a use starts a takeover. The command line and the kind of the open tell what is one."""

from __future__ import annotations

import shlex
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from lab_court import Court, entry, mount, refuses
from lab_fencing import make_lab
from lab_node import ME, OTHER, SAN, B, run, turn

from enforcer.daemon.requests import purpose
from enforcer.daemon.requests.purpose import Purpose, purpose_of
from enforcer.daemon.requests.request import Request
from enforcer.kernel.abi import AskFlag, Op
from enforcer.model.disks.resource import Mode
from enforcer.model.intent import Effect
from enforcer.model.lease import Claim, HeldLease, Lease, Liveness
from enforcer.policy.rules import RuleVerdict
from enforcer.storage.guests import qemu
from enforcer.stores.exclusion import judge

READ = AskFlag.EXCLUSIVE | AskFlag.READ_ONLY


def request_of(comm, flags=0, exe="", op=Op.FILE_OPEN):
    request = Request.from_entry(entry(op, flags=flags, comm=comm.encode()[:15]))
    request.caller = replace(request.caller, exe=exe)
    return request


def told(line, flags=0, *, comm="", op=Op.FILE_OPEN):
    words = shlex.split(line) if isinstance(line, str) else line
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(qemu, "command_line", lambda _: words)
        return run(purpose_of(request_of(comm or words[0], flags, f"/usr/sbin/{words[0]}", op)))


@pytest.mark.parametrize(
    "line",
    [
        "e2fsck -p /dev/sdb",
        "fsck.ext4 -a -C0 /dev/sdb",
        "e2fsck -fy -E journal_only /dev/sdb",
        "e2fsck -pEjournal_only /dev/sdb",
        "e2fsck /dev/sdb",
        "fsck.ocfs2 -y /dev/sdb",
        "xfs_repair -L /dev/sdb",
        "btrfs check --repair /dev/sdb",
        "mdadm --assemble --scan",
        "mdadm -As",
        "mdadm --assem /dev/md0 -N Data",
        "mdadm -A /dev/md0 -NDATA",
        "mdadm -I /dev/sdb",
        "zpool import tank",
        "zpool import -d /dev/disk/by-id -f -o cachefile=none tank",
        "zpool import -aN -c /etc/zfs/zpool.cache",
        "cryptsetup open -d key /dev/sdb data",
        "cryptsetup luksOpen /dev/sdb data",
        "systemd-cryptsetup attach data /dev/sdb",
        "integritysetup open /dev/sdb data",
        "targetcli '/backstores/block create name=data dev=/dev/sdb'",
        "targetctl restore",
    ],
)
def test_a_failover_takes_over_by_its_exclusive_read(line):
    assert told(line, READ) is Purpose.USE


@pytest.mark.parametrize(
    "line",
    [
        "mkfs.ext4 /dev/sdb",
        "e2image /dev/sdb image",
        "btrfs check /dev/sdb",
        "tune2fs -L data /dev/sdb",
        "mdadm --incremental --export /dev/sdb --offroot",
        "mdadm --zero-superblock /dev/sdb",
        "zpool labelclear /dev/sdb",
        "python3 inventory.py",
    ],
)
def test_any_other_exclusive_read_is_a_probe_and_its_write_is_a_use(line):
    assert told(line, READ) is Purpose.PROBE
    assert told(line) is Purpose.USE or "--incremental" in line


@pytest.mark.parametrize("flags", [0, READ])
@pytest.mark.parametrize(
    "line",
    [
        "tune2fs -l /dev/sdb",
        "e2label /dev/sdb",
        "e2fsck -fn /dev/sdb",
        "fsck.ext4 -C 0 /dev/sdb -n",
        "fsck.ocfs2 -n /dev/sdb",
        "resize2fs -P /dev/sdb",
        "zpool import",
        "zpool import -Fn tank",
        "fsck.f2fs --dry-run /dev/sdb",
        "sg_ident /dev/sdb",
        "zpool import -d /dev/disk/by-id -o readonly=on",
        "mdadm -E /dev/sdb",
        "parted /dev/sdb print",
        "parted -s -m /dev/sdb -- unit MiB print free",
        "parted --script -a optimal /dev/sdb 'unit s print'",
        "parted /dev/sdb u s p",
        "parted /dev/sdb align-check opt 1",
        "parted -lms",
        "partprobe",
        "gdisk -l /dev/sdb",
        "sgdisk -p /dev/sdb",
        "sgdisk --info=1 -v /dev/sdb",
        "sgdisk -b table /dev/sdb",
        "wipefs -na /dev/sdb",
        "xfs_db -p xfs_info -c info /dev/sdb",
        "sg_get_lba_status /dev/sdb",
    ],
)
def test_a_command_that_only_probes_is_no_use_however_it_opens(line, flags):
    assert told(line, flags) is Purpose.INSPECT


@pytest.mark.parametrize(
    "line",
    [
        "parted /dev/sdb",
        "parted /dev/sdb print rm 1",
        "parted -s /dev/sdb mklabel gpt print",
        "parted /dev/sdb set 1 lvm on",
        "sgdisk -p -Z /dev/sdb",
        "sgdisk -n 1:0:0 -p /dev/sdb",
        "gdisk /dev/sdb",
        "sg_dd if=image of=/dev/sdb",
        "sg_write_same /dev/sdb",
        "tune2fs -l -c 0 /dev/sdb",
        "e2label /dev/sdb data",
        "wipefs -a -t ntfs /dev/sdb",
        "wipefs -atntfs /dev/sdb",
        "xfs_db -x -c 'uuid generate' /dev/sdb",
        "qemu-system-x86_64 -drive file=/dev/sdb",
    ],
)
def test_any_other_open_for_writing_is_a_use(line):
    assert told(line) is Purpose.USE


def test_a_script_is_known_by_its_name_and_a_thread_by_its_program():
    assert told("python3 /usr/sbin/ceph-volume inventory", AskFlag.EXCLUSIVE, comm="ceph-volume") is Purpose.INSPECT
    assert told("zpool import tank", READ, comm="tp_worker") is Purpose.USE


def test_no_rule_of_udev_takes_over_by_an_exclusive_read(monkeypatch):
    monkeypatch.setattr(qemu, "command_line", lambda _: ["/sbin/mdadm", "-I", "/dev/dm-3"])
    request = request_of("mdadm", READ)
    request.caller = replace(request.caller, unit="systemd-udevd.service")
    assert run(purpose_of(request)) is Purpose.PROBE


def test_the_trial_import_of_a_listing_is_no_use():
    assert told("zpool import", op=Op.POOL) is Purpose.INSPECT
    assert told("zpool import tank", op=Op.POOL) is Purpose.USE


def test_a_command_line_that_cannot_be_read_leaves_it_to_the_open():
    assert [run(purpose_of(request_of("e2fsck", flags))) for flags in (0, READ)] == [Purpose.USE, Purpose.PROBE]


@given(st.sampled_from(sorted(purpose._RULES)), st.lists(st.text("-=nlaxp /", max_size=5) | st.text(), max_size=6))
def test_no_command_line_raises_or_makes_a_mount_a_probe(program, words):
    assert told([program, *words], READ) in Purpose
    assert told([program, *words], op=Op.SB_MOUNT) is Purpose.USE


def test_an_exclusive_read_starts_no_fence_agent_and_a_mount_does(node, monkeypatch):
    lab = make_lab(monkeypatch)
    node.store.hold(B)
    node.store.present.pop(OTHER.node)

    async def scenario():
        court = Court(node, fences=lab.fences())
        _, verdict = await court.judging(entry(flags=READ))
        await turn(20)
        assert refuses(verdict) and "starts no takeover" in verdict.reason and lab.runs == []
        await court.judging(mount())
        await turn(20)
        assert lab.runs == [OTHER.node]

    run(scenario())


@pytest.mark.parametrize(
    ("mode", "liveness", "spared"),
    [
        (Mode.EX, Liveness.SILENT, True),
        (Mode.EX, Liveness.PREEMPTIBLE, True),
        (Mode.EX, Liveness.FENCED, False),
        (Mode.EX, Liveness.REBOOTED, False),
        (Mode.PR, Liveness.SILENT, False),
    ],
)
def test_a_probe_gets_only_a_lease_whose_holder_cannot_come_back_to_it(mode, liveness, spared):
    held = [HeldLease(Lease(B, mode, OTHER, 1, ""), liveness)]
    assert bool(judge([Claim(B, takes_over=False)], ME, held, preempts=True).blocking) is spared
    assert not judge([Claim(B)], ME, held, preempts=True).blocking


def verdict_for(court, exe, flags):
    return run(court.in_time().verdict(request_of(exe.rpartition("/")[2], flags, exe)))


def test_only_the_exclusive_read_of_multipath_passes_beside_a_holder(node):
    node.store.hold(B)
    court = Court(node)
    probe = verdict_for(court, "/usr/sbin/multipath", READ)
    assert (probe.effect, probe.commands_only, probe.token) == (Effect.PERMIT, True, 0)
    assert refuses(verdict_for(court, "/usr/sbin/multipath", AskFlag.EXCLUSIVE))
    assert refuses(verdict_for(court, "/usr/sbin/mke2fs", READ))
    court.rules(replace(SAN, verdict=RuleVerdict.REFUSE))
    assert refuses(verdict_for(court, "/usr/sbin/multipath", READ))
