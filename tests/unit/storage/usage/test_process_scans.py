# SPDX-License-Identifier: GPL-2.0-or-later
"""One look at all processes runs at a time. A slow one is used whenever it ends, and a stuck one keeps nobody."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from lab_waiting import HANG_S, LONG_S, in_vain, pass_s, until, wait_for

from enforcer.model.disks.resource import DevNum
from enforcer.storage.usage import process_scans, scan
from enforcer.storage.usage.process_scans import ProcessScanScheduler, SharedProcessScan
from enforcer.storage.usage.scan import FileStatter, Usage


class Scans:
    """The first scan computes or hangs until it is ``over``. Each finds a device that has its number."""

    def __init__(self) -> None:
        self.begun = 0
        self.turns = 0
        self.hangs = False
        self.over = threading.Event()

    def __call__(self) -> dict[DevNum, Usage]:
        self.begun += 1
        number = self.begun
        while number == 1 and not self.over.wait(HANG_S if self.hangs else 0.001):
            self.turns += 1
            sum(range(400_000))  # longer than the tick of a coarse CPU clock
        return {DevNum(8, number): Usage(swap=True)}


@pytest.fixture
def scans() -> Iterator[Scans]:
    made = Scans()
    yield made
    made.over.set()


def test_a_slow_scan_is_waited_for_and_one_more_serves_all_callers_that_came_during_it(scans: Scans) -> None:
    async def scenario() -> None:
        pass_s(0)
        shared = ProcessScanScheduler(scans)
        first = asyncio.create_task(shared.scan())
        await until(lambda: scans.begun)
        later = asyncio.gather(*(shared.scan() for _ in range(60)))
        for _ in range(3):
            wait_for(lambda before=scans.turns: scans.turns > before + 4)
            pass_s(LONG_S)
            await asyncio.sleep(0.002)
        assert scans.begun == 1 and not first.done()
        scans.over.set()
        assert list(await first) == [DevNum(8, 1)]
        assert {dev for found in await later for dev in found} == {DevNum(8, 2)}

    asyncio.run(scenario())


def test_another_scan_starts_beside_one_that_is_stuck(scans: Scans) -> None:
    scans.hangs = True
    assert (
        asyncio.run(in_vain(ProcessScanScheduler(scans).scan(), lambda: scans.begun)).keys().isdisjoint({DevNum(8, 1)})
    )


def test_the_error_of_a_scan_reaches_its_callers_and_the_next_scan_is_made() -> None:
    answers = [{}]

    async def scenario() -> None:
        shared = ProcessScanScheduler(lambda: answers.pop())
        assert await shared.scan() == {}
        with pytest.raises(IndexError):
            await shared.scan()
        answers.append({})
        assert await shared.scan() == {}

    asyncio.run(scenario())


def test_an_offline_command_scans_once_for_all_luns_and_again_when_that_is_old(scans: Scans, monkeypatch) -> None:
    scans.over.set()
    shared = SharedProcessScan(scans)
    monkeypatch.setattr(process_scans, "_FRESH_S", HANG_S)
    with ThreadPoolExecutor(4) as threads:
        assert {dev for found in threads.map(SharedProcessScan.recent, [shared] * 8) for dev in found} == {DevNum(8, 1)}
    monkeypatch.setattr(process_scans, "_FRESH_S", -1)
    assert list(shared.recent()) == [DevNum(8, 2)]


def test_an_offline_command_gives_up_on_a_stuck_scan_once(scans: Scans, monkeypatch) -> None:
    scans.hangs = True
    monkeypatch.setattr(process_scans, "_STUCK_S", 0.01)
    shared = SharedProcessScan(scans)
    for _ in range(2):
        with pytest.raises(TimeoutError):
            shared.recent()
    wait_for(lambda: scans.begun)
    assert scans.begun == 1


def open_file(root: Path, pid: int, mount_id: int, target: str) -> None:
    process = root / "proc" / str(pid)
    (process / "fd").mkdir(parents=True)
    (process / "fdinfo").mkdir()
    (process / "fd/3").symlink_to(target)
    (process / "fdinfo/3").write_text(f"flags:\t02\nmnt_id:\t{mount_id}\n")


@pytest.mark.parametrize("answers", [False, True], ids=["dead", "only slow"])
def test_a_scan_passes_over_a_mount_only_while_another_scan_is_stuck_on_it(tmp_path, monkeypatch, answers) -> None:
    open_file(tmp_path, 1, 77, "/lazily/unmounted")
    open_file(tmp_path, 2, 5, "/dev/sdb")
    stats, over = FileStatter(), threading.Event()
    first = threading.Thread(target=scan.scan, args=(tmp_path,), kwargs={"stats": stats})

    def stat(file: str) -> os.stat_result:
        pid = int(Path(file).parts[-3])
        if threading.current_thread() is first:
            over.wait(HANG_S)
        elif pid == 2 and answers:
            over.set()
            first.join()
        return os.stat_result((0o060600, *[0] * 9), {"st_rdev": os.makedev(8, pid)})

    monkeypatch.setattr(scan, "cached_stat", stat)
    monkeypatch.setattr(scan, "_HUNG_S", 0)
    first.start()
    try:
        wait_for(stats.hung_mounts)
        assert {dev.minor for dev in scan.scan(tmp_path, stats=stats)} == ({1, 2} if answers else {2})
    finally:
        over.set()
        first.join()
