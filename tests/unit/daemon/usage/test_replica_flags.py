# SPDX-License-Identifier: GPL-2.0-or-later
"""A reader's flag goes with the last reader if the storage was write-protected. Any other flag stays."""

from __future__ import annotations

import asyncio
import ctypes
import errno
import threading
from dataclasses import dataclass, field, replace
from types import SimpleNamespace

import pytest
from lab_court import entry, mount, refuses
from lab_node import DISK, MAP, ME, PART, PART2, PATH2, SAN, SECOND, B, multipath, run
from lab_waiting import LONG_S, until

from enforcer.daemon.usage import replica_flags
from enforcer.kernel.abi import AskFlag, EventKind, Op
from enforcer.model.disks.resource import Mode
from enforcer.model.intent import Effect
from enforcer.policy.rules import RuleMode
from enforcer.storage import parttable, read_only, sysfs
from enforcer.storage.commands import nvme
from enforcer.storage.commands.write_protection import is_protected
from tools.rig.disks import Does

ATTENTION, TRANSITION, STANDBY, UNKNOWN = (6, 0x2A, 0x01), (2, 0x04, 0x0A), (2, 0x04, 0x0B), (5, 0x24, 0x00)
BROKEN = (4, 0x44, 0x00)


@dataclass
class Scsi:
    """Answers MODE SENSE, at first with these sense codes."""

    protected: bool = True
    senses: list[tuple[int, int, int]] = field(default_factory=list)
    hangs: threading.Event | None = None

    def ioctl(self, request, argument):
        cdb = ctypes.string_at(argument.cmdp, argument.cmd_len) if request == 0x2285 else b"\0"
        if cdb[0] not in (0x1A, 0x5A):
            raise OSError(errno.ENOTTY, "Inappropriate ioctl for device")
        if self.hangs:
            self.hangs.wait(LONG_S)
        if self.senses:
            key, *codes = self.senses.pop(0)
            ctypes.memmove(argument.sbp, bytes((0x72, key, *codes)), 4)
            argument.status, argument.sb_len_wr = 2, 4
        else:
            header = bytes(2 if cdb[0] == 0x1A else 3) + bytes([0x10 | 0x80 * self.protected])
            ctypes.memmove(argument.dxferp, header, len(header))
        return 0


class Replica:
    """The kernel's two flags of each device: its driver's, and that of ``blockdev --setro``."""

    def __init__(self, court):
        self.court, self.node = court, court.node
        self.by_driver, self.by_ioctl = set(), set()
        for dev in (DISK, SECOND, MAP):
            self.node.disks.first[Does.SETRO, dev] = lambda dev=dev: self.set(self.by_ioctl.add, dev)
            self.node.disks.first[Does.SETRW, dev] = lambda dev=dev: self.set(self.by_ioctl.discard, dev)

    def set(self, change, dev):
        change(dev)
        for each in (dev, PART, PART2) if dev == DISK else (dev,):
            (self.node.sysfs / f"sys/dev/block/{each}/ro").write_text(f"{int(dev in self.by_driver | self.by_ioctl)}\n")

    def protect(self, dev=SECOND, **more):
        self.node.disks.targets[dev] = Scsi(**more)
        self.set(self.by_driver.add, dev)

    def promote(self, dev=SECOND):
        self.node.disks.targets[dev] = Scsi(protected=False)
        self.set(self.by_driver.discard, dev)

    def read(self, dev=SECOND):
        assert self.court.judge(mount(dev, flags=AskFlag.READ_ONLY))[1].reader
        self.node.count(dev, uses=1)
        self.node.leases.acquirer.end_permit(5)

    def umount(self, dev=SECOND):
        self.node.count(dev, uses=0)

    def can_write(self, dev=SECOND):
        verdict = self.court.judge(mount(dev))[1]
        assert refuses(verdict, errno.EACCES) or {r.mode for r in self.node.store.records.values()} == {Mode.EX}
        return verdict.effect is Effect.PERMIT and not read_only.is_read_only(self.node.sysfs, dev)


@pytest.fixture
def replica(court):
    return Replica(court)


@pytest.mark.parametrize("restart", [False, True])
def test_a_promoted_replica_is_mounted_for_writing_once_its_reader_has_gone(replica, node, restart):
    replica.protect()
    replica.read()
    replica.promote()
    if restart:
        node.build()
        run(node.leases.adopt_with_facts())
    assert not replica.can_write() and SECOND in replica.by_ioctl
    replica.read()  # a second one does not make the flag the administrator's
    replica.umount()
    assert replica.can_write() and node.store.records[B, ME.node].mode is Mode.EX


def test_the_flag_goes_without_a_request_and_after_a_failed_try(replica, court, monkeypatch):
    monkeypatch.setattr(replica_flags, "_EVERY_S", 0.01)
    replica.protect()
    replica.read()
    clear = court.node.disks.first[Does.SETRW, SECOND]

    async def scenario():
        running = asyncio.create_task(court.replicas.run())
        court.node.disks.fail(Does.SETRW, SECOND, errno.ENXIO)
        replica.umount()
        court.replicas.on_event(SimpleNamespace(kind=EventKind.SB_GONE))
        await until(lambda: court.node.disks.times(Does.SETRW, SECOND))
        court.node.disks.first[Does.SETRW, SECOND] = clear
        await until(lambda: not list((court.node.sysfs / "replicas").iterdir()))
        running.cancel()

    run(scenario())
    assert not replica.by_ioctl


@pytest.mark.parametrize("storage", ["writable", "no commands", "broken", "silent"])
def test_the_flag_stays_unless_the_storage_reports_its_protection(replica, node, monkeypatch, storage):
    hangs = threading.Event()
    if storage == "silent":
        monkeypatch.setattr(replica_flags, "_PROTECTION_WAIT", replace(replica_flags._PROTECTION_WAIT, within_s=0.01))
        ask = node.disks.ask

        async def ask_and_release(patience, *more):
            if patience is replica_flags.FLAG_WAIT:
                hangs.set()
            return await ask(patience, *more)

        monkeypatch.setattr(node.disks, "ask", ask_and_release)
    targets = {"writable": Scsi(protected=False), "broken": Scsi(senses=[BROKEN]), "silent": Scsi(hangs=hangs)}
    node.disks.targets.update({SECOND: targets[storage]} if storage in targets else {})
    replica.set(replica.by_ioctl.add, SECOND)
    replica.read()
    replica.umount()
    assert not replica.can_write() and not node.disks.times(Does.SETRW, SECOND)


@pytest.mark.parametrize("how", ["after the reader", "after --setrw", "on another disk"])
def test_a_later_flag_of_the_administrator_stays(replica, court, monkeypatch, how):
    replica.protect()
    replica.read()
    replica.promote()
    if how == "after --setrw":
        assert court.judge(entry(Op.WRITABLE, arg=SECOND.to_kernel(), syscall_nr=16))[1].effect is Effect.PERMIT
    replica.umount()
    if how == "after the reader":
        run(court.replicas.clear_for([SECOND]))
    if how == "on another disk":
        monkeypatch.setattr(sysfs, "generation", lambda *_: ("sdb", "99"))
    replica.set(replica.by_ioctl.add, SECOND)
    assert not replica.can_write()


@pytest.mark.parametrize(
    ("other_path", "cleared"),
    [({}, True), ({"senses": [STANDBY] * 99}, True), ({"protected": False}, False)],
)
def test_a_map_is_protected_if_one_path_says_so_and_none_contradicts(replica, node, other_path, cleared):
    multipath(node)
    replica.protect(SECOND, senses=[ATTENTION, TRANSITION] if "senses" in other_path else [])
    replica.protect(PATH2, **other_path)
    replica.set(replica.by_driver.add, MAP)
    replica.read(MAP)
    replica.umount(MAP)
    replica.promote(MAP)
    assert replica.can_write(MAP) is cleared


def test_a_disk_keeps_the_flag_until_the_readers_of_all_partitions_have_gone(replica, node, monkeypatch):
    monkeypatch.setattr(parttable, "read_kernel_partition", lambda *_: None)
    blocks = node.sysfs / "sys/dev/block"
    (blocks / f"{DISK}/dev").write_text(f"{DISK}\n")
    for number, part in enumerate((PART, PART2), 1):
        (blocks / str(part)).rename(blocks / f"{DISK}/sda{number}")
        (blocks / str(part)).symlink_to(f"{DISK}/sda{number}")
        (blocks / f"{part}/partition").write_text(f"{number}\n")
    replica.protect(DISK)
    replica.read(PART)
    replica.read(PART2)
    replica.promote(DISK)
    replica.umount(PART)
    assert refuses(replica.court.judge(mount(PART))[1], errno.EACCES)
    replica.umount(PART2)
    assert replica.court.judge(mount(PART))[1].token and not replica.by_ioctl


def test_a_rule_that_only_watches_clears_no_flag(replica, court):
    court.rules(replace(SAN, mode=RuleMode.AUDIT))
    replica.protect()
    replica.read()
    replica.umount()
    court.judge(mount())
    assert not court.node.disks.times(Does.SETRW, SECOND)


@pytest.mark.parametrize("protected", [False, True])
@pytest.mark.parametrize("unknown", range(4))
def test_each_form_of_mode_sense_is_tried(node, protected, unknown):
    node.disks.targets[SECOND] = Scsi(protected, [UNKNOWN] * unknown)
    assert is_protected(node.disks, SECOND) is protected


@pytest.mark.parametrize("protected", [False, True])
def test_a_namespace_reports_it_in_its_attributes(node, protected):
    def ioctl(request, command):
        if request == nvme.IOCTL_ID:
            return 7
        assert (command.opcode, command.nsid, command.cdw[0]) == (6, 7, 0)
        ctypes.memmove(command.addr, b"\xff" * 99 + bytes([protected]), 100)
        return 0

    node.disks.targets[SECOND] = SimpleNamespace(ioctl=ioctl)
    assert is_protected(node.disks, SECOND) is protected
