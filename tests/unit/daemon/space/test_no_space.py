# SPDX-License-Identifier: GPL-2.0-or-later
"""Each file that had no room is written when there is some, and the findings of a lack of room end with it."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable
from pathlib import Path

import pytest
from lab_waiting import LONG_S, wait_for

from enforcer import settings
from enforcer.audit import writer
from enforcer.audit.record import Origin, notice
from enforcer.daemon.config import last_policy
from enforcer.daemon.config.reload import DaemonConfiguration
from enforcer.daemon.devices.guard.guarded_swap import GuardedSwap
from enforcer.daemon.devices.outdated_stacks import OutdatedLayer, OutdatedStacks
from enforcer.daemon.space import directories, space_findings
from enforcer.keeper.in_force import KeeperStatePublisher
from enforcer.linux.files import atomic_file, disk_space, late_writes, reserve
from enforcer.model.disks.resource import DevNum
from enforcer.model.lease import Holder
from enforcer.node.keeper_state import read_state
from enforcer.node.machine import Machine
from enforcer.storage.reservations.key_notes import KeyNote, KeyNotes
from enforcer.storage.usage.running_stacks import RunningStack, RunningStackKind
from tools.rig.audit import lab_audit_log

ORIGIN = Origin("node-1", "boot-1")
DEV = DevNum(8, 0)
Written = tuple[object, Callable[[], object]]  # the writer, and whether the next program finds what it has written


def configured(place: Path) -> settings.Settings:
    (place / "policy.d").mkdir()
    paths = f'run_dir = "{place}"\nstate_dir = "{place}"\npolicy_dirs = ["{place}/policy.d"]\n'
    (place / "enforcer.toml").write_text(f"[paths]\n{paths}")
    return settings.load(place / "enforcer.toml")


def boots(place: Path) -> Written:
    machine = Machine(Holder("node-1", "boot-1", ""), place)
    machine.record_boot()
    return machine, lambda: Machine(Holder("node-2", "boot-1", ""), place).former_names


def last_files(place: Path) -> Written:
    chosen = configured(place)
    files = last_policy.file_for(chosen), settings.last_copy_path(chosen.file)
    return DaemonConfiguration(chosen, audit_only=False, policy_given=False), lambda: all(map(Path.exists, files))


def keys(place: Path) -> Written:
    notes = KeyNotes(place, place)
    notes.add("lun")
    notes.write("lun", KeyNote(7))
    return notes, lambda: KeyNotes(place, place).luns and notes.read("lun")


def outdated_stacks(place: Path) -> Written:
    stacks = OutdatedStacks(place / "outdated.json", "boot-1")
    stacks.replace(
        [OutdatedLayer(RunningStack(RunningStackKind.MAP, "map", "vg-a", (DEV,), (), "", None), "node-2", 0)]
    )
    return stacks, lambda: len(OutdatedStacks(place / "outdated.json", "boot-1"))


def guarded_swap(place: Path) -> Written:
    swap = GuardedSwap(lambda _: True, place)
    swap.was_guarded(DEV)
    swap.finish_scan(complete=True)
    return swap, lambda: GuardedSwap(lambda _: False, place).was_guarded(DEV)


def keeper_state(place: Path) -> Written:
    in_force = KeeperStatePublisher(configured(place))
    in_force.start()
    return in_force, lambda: read_state(place).pid


def no_room(*_: object, **__: object) -> None:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.parametrize("write", [boots, last_files, keys, outdated_stacks, guarded_swap, keeper_state])
def test_a_file_is_written_when_there_is_space_again(tmp_path, monkeypatch, write):
    monkeypatch.setattr(late_writes, "RETRY_S", 0.01)
    with monkeypatch.context() as full:
        full.setattr(atomic_file, "write", no_room)
        _writer, is_found = write(tmp_path)
        assert not is_found()
    wait_for(is_found)


def test_a_directory_and_its_reserve_are_made_when_there_is_space_again(tmp_path, monkeypatch):
    state_dir = tmp_path / "state"
    monkeypatch.setattr(disk_space, "RETRY_S", 0.01)

    async def scenario():
        with monkeypatch.context() as full:
            full.setattr(Path, "mkdir", no_room)
            loops = asyncio.gather(directories.create(state_dir), directories.keep_reserve(state_dir))
            await asyncio.sleep(0.05)
        await asyncio.to_thread(wait_for, lambda: len([*state_dir.glob(f"{reserve.FOLDER}/*")]) == reserve.SPARES)
        loops.cancel()
        await asyncio.gather(loops, return_exceptions=True)

    asyncio.run(scenario())


def test_a_log_that_cannot_be_written_is_a_finding_until_it_can(tmp_path):
    log_dir = tmp_path / "log"
    log = lab_audit_log(log_dir / "audit.jsonl", ORIGIN)
    assert not space_findings.audit_log_findings(log, log_dir)
    log.submit(notice(ORIGIN, "start", "lost", {}))
    wait_for(lambda: space_findings.audit_log_findings(log, log_dir))
    (found,) = space_findings.audit_log_findings(log, log_dir)
    assert found.code == "audit-log-loses" and "No such file" in found.message and str(log_dir) in found.remedy
    log_dir.mkdir()
    wait_for(lambda: not space_findings.audit_log_findings(log, log_dir))
    assert log.close(LONG_S)


def test_a_log_that_has_dropped_a_flood_is_a_finding_until_it_is_rotated(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "FULL_BYTES", 2000)
    log = lab_audit_log(tmp_path / "audit.jsonl", ORIGIN)
    for _ in range(30):
        log.submit(notice(ORIGIN, "flood", "one of many", {}))
    wait_for(lambda: log.counters()["written"] - log.counters()["gaps"] == 30)
    assert ["logrotate" in each.remedy for each in space_findings.audit_log_findings(log, tmp_path)] == [True]
    for file in [*tmp_path.iterdir()]:
        file.rename(f"{file}.1")
    wait_for(lambda: not space_findings.audit_log_findings(log, tmp_path))
    assert log.close(LONG_S)
