# SPDX-License-Identifier: GPL-2.0-or-later
"""udev does not watch sanlock's disk of the leases, and watches it again when it is that no more."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from fnmatch import fnmatch
from pathlib import Path

import pytest
from lab_daemon import Lab

from enforcer.daemon.assembly import assemble
from enforcer.settings import StoreKind, StoreSettings
from enforcer.storage.lease_disk_rule import RULE, update_rule

LINK = "disk/by-id/wwn-0x6001405aaaa0000000000000000000001"


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / "root/run/udev").mkdir(parents=True)
    return tmp_path / "root"


def test_a_daemon_on_sanlock_writes_the_rule_although_its_disk_has_not_come_yet(root: Path) -> None:
    async def start() -> None:
        lab = Lab(root.parent)
        how = lab.how()
        store = StoreSettings(StoreKind.SANLOCK, device=f"/dev/{LINK}", host_id=1)
        async with AsyncExitStack() as stack:
            how = replace(how, settings=replace(how.settings, store=store))
            await assemble(how, lab.gate.in_force(), lab.tasks, stack)

    asyncio.run(start())
    assert f'SYMLINK=="{LINK}", ENV{{ENFORCER_LEASE_DISK}}="1", OPTIONS:="nowatch"\n' in (root / RULE).read_text()


@pytest.mark.parametrize("device", ["", "/dev/sdd"])
def test_udev_gets_an_earlier_disk_back(root: Path, device: str) -> None:
    ran: list[Sequence[str]] = []
    for _ in range(2):
        update_rule("/dev/sdc", root, ran.append)
    assert not ran
    update_rule(device, root, ran.append)
    assert [command[1] for command in ran] == ["control", "trigger"]
    assert ["sdc" in each.read_text() for each in (root / RULE).parent.iterdir()] == ([False] if device else [])


def test_a_name_cannot_end_the_value_or_match_other_disks(root: Path) -> None:
    name = 'disk/by-id/a\\x20"*|[b]\n'
    update_rule(f"/dev/{name}", root)
    patterns = [line.split('"')[3] for line in (root / RULE).read_text().splitlines()[1:]]
    assert patterns == 2 * ["disk/by-id/a?x20????b??"] and fnmatch(name, patterns[0])


def test_a_node_starts_without_udev_or_with_a_silent_one(root: Path, tmp_path: Path) -> None:
    def fail(command: Sequence[str]) -> None:
        raise subprocess.TimeoutExpired(command, 1)

    update_rule("/dev/sdc", tmp_path, fail)
    assert not (tmp_path / "run").exists()
    update_rule("/dev/sdc", root, fail)
    update_rule("", root, fail)
    assert not (root / RULE).exists()
