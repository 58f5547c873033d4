# SPDX-License-Identifier: GPL-2.0-or-later
"""Slow is not dead: under pressure no daemon is killed, nothing is refused before the deadline, and leases go back.

Each case runs with the gate and without it, on one boot. ``pytest -s`` prints the times of both.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from lab_pressed import COMMAND_S, LUNS, Pressed, groups
from lab_pressure import Trial

from tools.lab import pace

HELD_S = 12
WITNESS_KIB = 4096


class Trials:
    """Gives each case the node of the case before it, if that has passed and was of the same kind."""

    def __init__(self, site: Pressed) -> None:
        self._site = site
        self._last: Trial | None = None
        self._failures = 0

    def next(self, *, gate: bool, failures: int) -> Trial:
        if self._last is not None and (failures != self._failures or (gate and not self._last.gate)):
            self._site.anew()
            self._last = None
        self._failures = failures
        if self._last is None or self._last.gate != gate:
            self._last = Trial(self._site, gate=gate)
        return self._last


@pytest.fixture(scope="module")
def trials(request: pytest.FixtureRequest) -> Iterator[Trials]:
    with Pressed(request.config.getoption("--kernel")) as site:
        yield Trials(site)


@pytest.fixture(scope="module", params=[True, False], ids=["gate", "bare"])
def gate(request: pytest.FixtureRequest) -> bool:
    return bool(request.param)


@pytest.fixture
def trial(request: pytest.FixtureRequest, trials: Trials, gate: bool) -> Trial:
    return trials.next(gate=gate, failures=request.session.testsfailed)


def visits(devices: list[str]) -> list[tuple[str, str]]:
    return [("visit", device) for device in devices]


def test_disks_are_mounted_after_the_daemons_were_paged_out_to_a_busy_disk(trial: Trial) -> None:
    reads = (f"/sys/block/{trial.swap.removeprefix('/dev/')}/stat", r"(\d+)")
    trial.all_works(visits([trial.luns[0], trial.local]))
    trial.leases_go_back(60)
    with trial.beside("page_out", groups(), WITNESS_KIB << 10) as (witness,):
        time.sleep(5)  # the idle rounds fetch their pages back, so only a request finds its own missing
        with trial.throttled(trial.site.swap, iops=150), trial.beside("read_on", trial.swap, 3):
            began, before = time.monotonic(), trial.number(*reads)
            trial.all_works(visits(trial.luns[:2]), visits([trial.local] * 2))
            trial.leases_go_back(60)
            assert 20 < (trial.number(*reads) - before) / (time.monotonic() - began) < 250
        assert trial.number(f"/proc/{witness}/status", r"VmSwap:\s*(\d+)") >= WITNESS_KIB


def test_a_free_lun_is_used_after_the_array_has_held_its_reads(trial: Trial) -> None:
    waiting = (f"/sys/block/{trial.local.removeprefix('/dev/')}/inflight", r"(\d+)")
    rows = [("open", trial.local)], [("open", trial.luns[2])], [("visit", trial.luns[3])]
    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as held:
        for disk in (trial.site.local, *trial.site.luns[2:4]):
            held.enter_context(disk.held())
        work = pool.submit(trial.all_works, *rows)
        pace.until(60, lambda: trial.number(*waiting), "no read waits")
        time.sleep(HELD_S)
    assert all(outcome.took_s > HELD_S - 1 for (outcome,) in work.result())
    trial.leases_go_back(60)


def test_a_partition_of_a_lun_with_slow_commands_is_not_refused_before_the_deadline(trial: Trial) -> None:
    ((outcome,),) = trial.work([("open", f"{trial.slow}1")])
    assert outcome.took_s >= COMMAND_S
    trial.leases_go_back(90)


def test_disks_are_mounted_beside_32_busy_processes(trial: Trial) -> None:
    with trial.busy(32):
        _, local = trial.work(visits(trial.luns[4:7]), visits([trial.local] * 3))
        trial.leases_go_back(120)
    assert not any(outcome.error for outcome in local)


def test_the_leases_of_60_umounts_in_a_row_are_released_on_a_busy_node(trial: Trial) -> None:
    trial.all_works([("mount", lun) for lun in trial.luns])
    assert trial.leases() == (LUNS if trial.gate else 0)
    with trial.busy(3):
        trial.all_works([("umount", lun) for lun in trial.luns])
        trial.leases_go_back(180)


def test_a_lease_is_released_after_a_restart_beside_30000_open_files(trial: Trial) -> None:
    with trial.beside("hold_files", 300, 100):
        assert trial.call("files_held") >= 30_000
        trial.all_works([("mount", trial.luns[7])])
        if trial.gate:
            trial.site.stop_daemon(trial.node)
            trial.site.ready(trial.node, 240, daemon=trial.site.start_daemon(trial.node))
            assert trial.leases() == 1
        trial.all_works([("umount", trial.luns[7])], visits([trial.luns[8], trial.local]))
        trial.leases_go_back(300)  # the look of the start must end, and then a new one
