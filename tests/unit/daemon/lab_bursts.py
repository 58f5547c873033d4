# SPDX-License-Identifier: GPL-2.0-or-later
"""Many volumes of one LUN on a node without a kernel. The group's metadata, the maps and the LUN's answers are read."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from dataclasses import replace

import pytest
from lab_court import Court, entry
from lab_node import ME, SECONDS, NodeDisks, Store, disk, turn
from lab_waiting import until

from enforcer.daemon.leases import leases
from enforcer.daemon.leases.release import releaser as releases
from enforcer.daemon.wiring import lease_parts
from enforcer.model.clean_release import Release
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.model.intent import Effect, Verdict
from enforcer.storage.disk_access import OpenDisk
from enforcer.util import clock
from enforcer.util.errors import LeaseLost
from tools.rig import many_luns
from tools.rig.array import Array, ScsiPath
from tools.rig.group import DISK, make_group, map_of, place_of

LUN = ResourceId(many_luns.name(0))


def resource(number: int) -> ResourceId:
    return place_of(number)[0]


def numbers(resources: Iterable[ResourceId]) -> set[int]:
    return {int(each.path[0].removeprefix("lv-")) for each in resources}


def refused(verdicts: dict[int, Verdict]) -> set[int]:
    return {number for number, verdict in verdicts.items() if verdict.effect is not Effect.PERMIT}


class JointStore(Store):
    """Also takes joint releases, and notes what each call was about."""

    def __init__(self) -> None:
        super().__init__()
        self.asked: list[set[ResourceId]] = []
        self.released: list[list[Release]] = []

    async def acquire(self, claims, facts, *, budget_s):
        self.asked.append({claim.resource for claim in claims})
        return await super().acquire(claims, facts, budget_s=budget_s)

    async def release_all(self, releases: Sequence[Release]) -> None:
        self.released.append(list(releases))
        await self._reach("release")
        ours = self.ours()
        mine = [each for each in releases if ours.get(each.resource) == each.token]
        for each in mine:
            del self.records[each.resource, ME.node]
        await self._answer("release")
        if len(mine) < len(releases):
            raise LeaseLost("not held under that token any more")

    async def clear_clean_releases(self, _resources: Collection[ResourceId]) -> bool:
        return False

    def stall(self, call: str) -> tuple[asyncio.Event, asyncio.Event]:
        """Keep the next such call waiting. The first event says that it has come, and the second lets it go on."""
        came, goes_on = asyncio.Event(), asyncio.Event()

        async def during(now: str) -> None:
            if now == call and not came.is_set():
                came.set()
                await goes_on.wait()

        self.during = during
        return came, goes_on


class _Disks(NodeDisks):
    answers_inquiry = True
    inquiries = 0

    def inquiry(self, dev: DevNum, code: int) -> bytes:
        self.inquiries += 1
        return super().inquiry(dev, code)


class Group:
    """Its volumes are known by their numbers. The clock of its leases moves only by :meth:`pass_s`."""

    def __init__(self, court: Court, monkeypatch: pytest.MonkeyPatch, volumes: int) -> None:
        self.court, self.node = court, court.node
        node = self.node
        node.sysfs = node.sysfs.with_name("group")
        self.store = node.store = JointStore()
        self.disks = node.disks = _Disks(node)
        self.array = Array()
        self.reads: list[tuple[DevNum, int, int]] = []  # each with its offset and its length
        self._now_ns, self._asking = clock.boot_ns(), 0
        make_group(self.disks, volumes)
        self.disks.targets[DISK] = ScsiPath(self.array, "iqn.2026-01.test:one")
        node.there.clear()
        node.tables.guard.clear()
        node.build()
        node.add(disk(DISK, "sd0", LUN, start=0, size_bytes=many_luns.SECTORS * 512))
        self.disks.write(DISK, 0, self.disks.heads[DISK])
        for number in range(volumes):
            device = disk(map_of(number), f"dm-{number}", resource(number), below=(DISK,), extents=(place_of(number),))
            node.add(replace(device, aliases=(*device.aliases, "vg:vg", f"lv:vg/lv{number}")))
        read, acquire = OpenDisk.read, node.leases.acquire

        def noted(opened, offset, length):
            self.reads.append((opened.dev, offset, length))
            return read(opened, offset, length)

        async def counted(*args, **how):
            self._asking += 1
            return await acquire(*args, **how)

        monkeypatch.setattr(OpenDisk, "read", noted)
        monkeypatch.setattr(node.leases, "acquire", counted)
        for module in (leases, lease_parts, releases):
            monkeypatch.setattr(module, "boot_ns", lambda: self._now_ns)

    def pass_s(self, seconds: float) -> None:
        self._now_ns += int(seconds * SECONDS)

    def leased(self) -> set[int]:
        """The volumes that the store has as ours."""
        return numbers(self.store.ours())

    async def open(self, number: int) -> Verdict:
        """Ask for a write-open, as the request with the volume's number."""
        return (await self.court.judging(entry(dev=map_of(number), number=100 + number)))[1]

    async def use(self, number: int) -> None:
        """Begin a use, and end it. Its lease stays until somebody looks."""
        assert (verdict := await self.open(number)).effect is Effect.PERMIT, verdict
        self.end(number)

    def end(self, *some: int) -> None:
        for number in some:
            self.node.leases.acquirer.end_permit(100 + number)

    @contextlib.asynccontextmanager
    async def queued(self, first: int, *others: int) -> AsyncIterator[dict[int, asyncio.Task[Verdict]]]:
        """Keep the grant of the first use in the store, while the others wait behind it in this order."""
        came, goes_on = self.store.stall("acquire")
        tasks = {}
        for number in (first, *others):
            before, tasks[number] = self._asking, asyncio.create_task(self.open(number))
            await until(lambda: came.is_set() and self._asking > before)  # noqa: B023, it is awaited here
        await turn()
        yield tasks
        goes_on.set()

    async def burst(self, *some: int) -> dict[int, Verdict]:
        """The first is served alone, and the second for all that are left."""
        async with self.queued(*some) as tasks:
            pass
        return await verdicts(tasks)


async def verdicts(tasks: dict[int, asyncio.Task[Verdict]]) -> dict[int, Verdict]:
    return {number: await task for number, task in tasks.items()}
