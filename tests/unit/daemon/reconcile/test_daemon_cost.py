# SPDX-License-Identifier: GPL-2.0-or-later
"""What an activation and a first mount cost. Work is counted, and that is the same on a slow machine.

Only its growth is judged. ``make bench`` has the absolute figures.
``tests/stores/etcd/scale/test_etcd_first_uses.py`` counts the calls of a first use beside many leases.
"""

from __future__ import annotations

import builtins
import io
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from lab_group import BLANK, Host, on_a_host

from enforcer.daemon.devices.guard import new_maps
from enforcer.daemon.lvm import old_maps
from enforcer.kernel.abi import GuardState
from tools.rig.group import map_of

FEW, MANY = 5, 100
FILE_CALLS = [(os, name) for name in ("open", "stat", "lstat", "access", "listdir", "scandir", "readlink")]


@dataclass
class Work:
    sysfs: int = 0  # times that a path in sysfs is opened, listed or looked for
    opens: int = 0  # of disks
    threads: int = 0  # hand-overs

    def within(self, most: Work) -> bool:
        return self.sysfs <= most.sysfs and self.opens <= most.opens and self.threads <= most.threads


@dataclass
class Costs:
    activations: list[Work]
    looks: Work
    lun: Work
    volume: Work


@contextmanager
def counted(host: Host) -> Iterator[Work]:
    work, paths, sysfs = Work(), list[str](), f"{host.root}/sys/"
    opens, threads = len(host.disks.were_opened), len(host.loop.handed)

    def noting(call: Callable[..., Any]) -> Callable[..., Any]:
        return lambda path, *more, **named: paths.append(str(path)) or call(path, *more, **named)

    with pytest.MonkeyPatch.context() as patch:
        for module, name in (*FILE_CALLS, (io, "open"), (builtins, "open")):
            patch.setattr(module, name, noting(getattr(module, name)))
        yield work
    work.sysfs += sum(path.startswith(sysfs) for path in paths)
    work.opens += len(host.disks.were_opened) - opens
    work.threads += len(host.loop.handed) - threads


async def activation(host: Host, volume: int) -> Work:
    """The request and the events that follow it, without what the test does in the kernel's place."""
    with counted(host) as asking:
        assert await host.load_volume(volume)
    host.make(map_of(volume))
    with counted(host) as hearing:
        await host.announce(map_of(volume))
    return Work(asking.sysfs + hearing.sysfs, asking.opens + hearing.opens, asking.threads + hearing.threads)


def costs(where: Path, volumes: int) -> Costs:
    async def scenario(host: Host) -> Costs:
        with host.another_command():
            activations = [await activation(host, volume) for volume in range(volumes)]
        with counted(host) as looks:
            await host.pass_s(2 * new_maps.EVERY_S)
        assert {host.state(map_of(volume)) for volume in range(volumes)} == {GuardState.FREE}
        with counted(host) as lun:
            assert await host.mount(BLANK)
        with counted(host) as volume:
            assert await host.mount(map_of(0))
        assert host.state(BLANK) is host.state(map_of(0)) is GuardState.LIVE
        return Costs(activations, looks, lun, volume)

    return on_a_host(where, scenario, volumes=volumes)


@pytest.fixture(scope="module")
def few(tmp_path_factory: pytest.TempPathFactory) -> Costs:
    costs(tmp_path_factory.mktemp("cost"), FEW)  # a process does some things only once
    return costs(tmp_path_factory.mktemp("cost"), FEW)


@pytest.fixture(scope="module")
def many(tmp_path_factory: pytest.TempPathFactory, few: Costs) -> Costs:
    return costs(tmp_path_factory.mktemp("cost"), MANY)


def test_the_first_activation_of_a_command_reads_the_group_once(many: Costs) -> None:
    assert many.activations[0].opens == 1


def test_each_later_activation_opens_no_disk_and_costs_no_more_than_the_first(few: Costs, many: Costs) -> None:
    assert [work for work in many.activations[1:] if work.opens or not work.within(few.activations[0])] == []


def test_the_scans_after_a_burst_are_taken_together(few: Costs, many: Costs) -> None:
    growth = MANY // FEW
    assert many.looks.within(Work(sysfs=growth * few.looks.sysfs, opens=0, threads=growth // 4 * few.looks.threads))


def test_volumes_that_are_used_at_once_are_not_read_again_in_the_background(tmp_path: Path) -> None:
    async def scenario(host: Host) -> None:
        with host.another_command():
            await host.activate(*range(FEW))
        mapper = host.disks.device_mapper = Mock(wraps=host.disks.device_mapper)
        for volume in range(FEW):
            assert await host.mount(map_of(volume))
            await host.pass_s(new_maps.EVERY_S)
        await host.pass_s(old_maps.EVERY_S)
        assert mapper.call_count == 2 * FEW, "each use reads its table before and after the grant"

    on_a_host(tmp_path, scenario)


def test_a_first_mount_reads_no_more_beside_many_volumes(few: Costs, many: Costs) -> None:
    assert (many.lun, many.volume) == (few.lun, few.volume)
    assert min(vars(many.volume).values()) > 0, "each kind of work is seen"
