# SPDX-License-Identifier: GPL-2.0-or-later
"""The notes for the next daemon that could not be written are written later, although nothing else has happened."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest
from lab_waiting import wait_for

from enforcer.daemon.leases.release import kept_leases
from enforcer.daemon.reporting.earlier_runs import EventNumbers, used_numbers
from enforcer.daemon.reservations.comparison import KeyComparison, _RosterWriter
from enforcer.linux.files import late_writes
from enforcer.model.disks.resource import DevNum


@pytest.fixture
def run_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Writes fail until the test creates it."""
    monkeypatch.setattr(late_writes, "RETRY_S", 0.01)
    return tmp_path / "run"


def test_the_event_numbers(run_dir: Path) -> None:
    numbers = EventNumbers(run_dir, run_dir, "abcdef01")
    numbers.use(1234)
    run_dir.mkdir()
    wait_for(lambda: used_numbers(run_dir) == 2000)


def test_the_leases_that_the_host_has_had_mounted(run_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def start() -> kept_leases.LeftoverMounts:
        devices = Mock(entries=Mock(devices_keeping=lambda _: [DevNum(8, 16)]))
        return kept_leases.LeftoverMounts(Mock(), devices, Mock(), Mock(), run_dir / "mounted-on-host")

    monkeypatch.setattr(kept_leases, "mount_points", lambda *_: {DevNum(8, 16): ["/srv"]})
    mounts = start()
    asyncio.run(mounts._compare_with_host({"41:wwn-a": Mock()}))
    run_dir.mkdir()
    wait_for(lambda: start()._host_mounted == {"41:wwn-a"})


def test_the_keys_that_were_seen(run_dir: Path) -> None:
    def start() -> KeyComparison:
        return KeyComparison(Mock(me=Mock(boot_id="boot")), Mock(), Mock(), Mock(directory=run_dir), Mock(), Mock())

    comparison, writer = start(), _RosterWriter("wwn-a", "node-2", "boot-of-node-2", 7)
    comparison._seen.add(writer)
    comparison._save_seen()
    run_dir.mkdir()
    wait_for(lambda: start()._seen == {writer})
