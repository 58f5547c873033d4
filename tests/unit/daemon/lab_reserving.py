# SPDX-License-Identifier: GPL-2.0-or-later
"""Nodes that contend for one LUN: the real reservations, with an array, a store and a multipathd that are made up."""

from __future__ import annotations

import asyncio
import errno
import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypeVar, cast

from lab_rosters import LabRosters
from lab_waiting import LONG_S, pass_s, until

from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.reservations.lun_ports import MOVE_S
from enforcer.daemon.reservations.watch import ReservationWatch
from enforcer.model.disks.resource import Device, DevNum, Mode, ResourceId
from enforcer.model.lease import Claim, Denied, Guarantee, Holder, Lease
from enforcer.model.reservations.roster import Boot, RosterMember, boot_of
from enforcer.settings.eviction import Eviction
from enforcer.stores.exclusion import NodeLiveness, judge
from enforcer.stores.refusals import make_refusal
from enforcer.util.errors import StoreUnavailable
from tools.rig.array import Array, NvmePath, ScsiPath
from tools.rig.disks import LabDisks
from tools.rig.leases import ignore, ignore_async, no_bystanders

T = TypeVar("T")
LUN, P1, P2, P3 = (ResourceId("wwn-a", path) for path in ((), ("p1",), ("p2",), ("p3",)))
MAP = DevNum(253, 0)
TRANSPORTS = ("disk", "map", "nvme")  # a bare SCSI disk; a multipath map of two; an NVMe namespace


def story(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run a test on a loop of its own."""

    @functools.wraps(test)
    def run(**fixtures: Any) -> None:
        asyncio.run(test(**fixtures))

    assert inspect.iscoroutinefunction(test)
    return run


@dataclass
class World:
    """The array, and what the store knows."""

    place: Path
    array: Array = field(default_factory=Array)
    records: dict[tuple[ResourceId, str], Lease] = field(default_factory=dict)
    members: dict[str, tuple[RosterMember, ...]] = field(default_factory=dict)
    present: dict[str, Holder] = field(default_factory=dict)
    gone: set[Boot] = field(default_factory=set)
    fenced: set[Boot] = field(default_factory=set)
    token: int = 0

    def witness(self) -> NodeLiveness:
        return NodeLiveness(self.present, self.fenced, self.gone)

    def node(self, name: str, by: str = "disk", **more: Any) -> Machine:
        return Machine(self, name, by, **more)

    def hold(self, holder: Holder, resource: ResourceId, guarantee: Guarantee, mode: Mode = Mode.EX) -> Lease:
        self.token += 1
        self.records[resource, holder.node] = Lease(resource, mode, holder, self.token, "", guarantee)
        return self.records[resource, holder.node]

    def roles(self) -> dict[str, str]:
        return {each.node: each.role.value for each in self.members.get(LUN.lun, ())}

    def holders(self) -> dict[str, str]:
        """Node -> the guarantee of its lease."""
        return {node: lease.guarantee.value for (_, node), lease in self.records.items()}

    def registered(self) -> set[str]:
        return {who.partition(",")[0] for who in self.array.keys}

    async def given_up(self, command: str, work: Coroutine[Any, Any, T]) -> tuple[T, Callable[[], None]]:
        """The result of work whose ``command`` hangs for longer than anybody waits; and what lets that go on."""
        go_on = self.array.hang(command)
        task = asyncio.ensure_future(work)
        await until(lambda: command not in self.array.first)
        pass_s(LONG_S if command == "abort" else MOVE_S)
        return await task, go_on


class Multipathd:
    """It loads a table for each change, and the gate asks about that."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.key: str | OSError = "none"  # its answer to getprkey
        self.deaf = False

    async def ask(self, command: str, _within_s: float) -> str:
        verb, _, name = command.split()
        if verb == "getprkey":
            if isinstance(self.key, OSError):
                raise self.key
            return self.key
        if self.deaf:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        path = next(each for each in self.machine.paths if each.name == name)
        table = [each for each in self.machine.paths if each.dev in self.machine.table and each != path]
        return "fail" if await self.machine.load([*table, path] if verb == "add" else table) else "ok"


class Machine:
    """One boot of a node. Its methods ask the reservations in the order of ``daemon/leases/leases.py``."""

    def __init__(self, world: World, name: str, by: str, *, boot: str = "", paths: int = 0, **settings: Any) -> None:
        self.world, self.name, self.by = world, name, by
        self.me = Holder(name, boot or f"boot-of-{name}", "session")
        self.run_dir = world.place / self.me.boot_id
        self.run_dir.mkdir(parents=True, exist_ok=True)
        self.state_dir = world.place / f"state-of-{name}"
        self.state_dir.mkdir(exist_ok=True)
        self.disks, self.multipathd = LabDisks(self.run_dir), Multipathd(self)
        self.paths: list[Device] = []
        self.links: list[ScsiPath | NvmePath] = []
        self.resources = (LUN,)
        self.uses: dict[DevNum, int] = {}
        self.leases: dict[ResourceId, Lease] = {}
        self.notices: list[tuple[str, str]] = []
        self.neighbours: list[Any] = []
        self.cut_off = False  # from the store
        self.before_store: Callable[[], Awaitable[None]] | None = None
        for _ in range(paths or (2 if by == "map" else 1)):
            self.plug()
        if by == "map":
            self.disks.write(MAP, 0, b"")
            self.disks.mapper.multipath[MAP] = [path.dev for path in self.paths]
        self.returns()
        self.start(**settings)

    def start(self, named: str = "wwn-*", *, volatile: bool = False, eviction: str = "auto") -> None:
        """Start the daemon, or another one."""
        world = self.world
        self.devices: Any = SimpleNamespace(
            catalogue=SimpleNamespace(
                on_lun=lambda _: self.all_devices(),
                non_volumes_on=lambda _: self.all_devices(),
                is_audited=lambda _: False,
            ),
            publication=SimpleNamespace(luns=lambda: frozenset({LUN.lun, "of-others"})),
            uses=SimpleNamespace(lost_devices=list, first_scan_pending=False, has_uncounted_use=lambda _: False),
            other_nodes=SimpleNamespace(names=SimpleNamespace(neighbours=self.neighbours)),
            classifier=SimpleNamespace(is_loading=lambda _: False),
        )
        rosters = LabRosters(self.me, world.members, world.records, world.witness, self._reach)
        self.store: Any = SimpleNamespace(rosters=lambda: rosters)
        self.luns = ReservedLuns(
            (named,) if named else (),
            self.run_dir,
            self.me.boot_id,
            volatile=volatile,
            state_dir=self.state_dir,
            eviction=Eviction(eviction),
        )
        self.reservations = Reservations(
            self.devices,
            self.store,
            self.me,
            self.disks,
            self.luns,
            lambda dev: (self.uses.get(dev, 0), 0),
            notice=self.notice,
            multipathd=cast(Any, self.multipathd),
            bystanders=no_bystanders(),
        )
        self.evictions: list[str] = []
        self.watch = ReservationWatch(
            self.reservations,
            self.leases.values,
            self.notice,
            self.run_dir,
            on_evicted=self.evictions.append,
            stop_others=ignore_async,
            on_rosters=ignore,
        )

    def notice(self, kind: str, sentence: str) -> None:
        self.notices.append((kind, sentence))

    def noticed(self, kind: str) -> list[str]:
        return [sentence for each, sentence in self.notices if each == kind]

    # -- its disks ---------------------------------------------------------------------------------------------------

    def plug(self) -> Device:
        """One more path."""
        number, nvme, array = len(self.paths), self.by == "nvme", self.world.array
        name = f"nvme{number}n1" if nvme else f"sd{'abcd'[number]}"
        self.paths.append(path := Device(DevNum(8, 16 * number), name, self.resources, ()))
        self.links.append(NvmePath(array, self.name) if nvme else ScsiPath(array, f"{self.name},i,0x{number}"))
        self.disks.write(path.dev, 0, b"")
        self.disks.targets[path.dev] = self.links[-1]
        return path

    @property
    def table(self) -> list[DevNum]:
        return self.disks.mapper.multipath.get(MAP, [self.paths[0].dev])

    @property
    def top(self) -> DevNum:
        return MAP if self.by == "map" else self.paths[0].dev

    def all_devices(self) -> list[Device]:
        mapped = Device(MAP, "dm-0", self.resources, (), below=tuple(self.table), carrier=True)
        return [*self.paths, mapped] if self.by == "map" else list(self.paths)

    async def load(self, paths: list[Device]) -> str:
        """Load a table for its map. Says why the gate refuses it."""
        if not (reason := await self.reservations.admit_paths(MAP, paths)):
            self.disks.mapper.multipath[MAP] = [path.dev for path in paths]
        return reason

    def writes(self, data: object = None) -> list[bool]:
        """Write by each live path of its table."""
        live = (link for path, link in zip(self.paths, self.links, strict=True) if path.dev in self.table)
        return [link.write(data or self.name) for link in live if not link.down]

    # -- its session -------------------------------------------------------------------------------------------------

    def pauses(self) -> None:
        """Its session ends, and the others have waited long enough."""
        self.world.present.pop(self.name, None)
        self.world.gone.add(boot_of(self.me))

    def returns(self) -> None:
        self.world.present[self.name] = self.me
        self.world.gone.discard(boot_of(self.me))

    async def _reach(self, _call: str) -> None:
        if self.before_store is not None:
            await self.before_store()
        if self.cut_off:
            raise StoreUnavailable("the lease store did not answer")

    # -- its uses ----------------------------------------------------------------------------------------------------

    async def lease(self, resource: ResourceId = LUN, mode: Mode = Mode.EX) -> Denied | None:
        world, reservations = self.world, self.reservations
        if denied := await reservations.check_luns([resource]):
            return denied
        for last in (False, True):
            ruling = judge([Claim(resource, mode)], self.me, map(world.witness().with_liveness, world.records.values()))
            if not ruling.blocking:
                break
            denied = make_refusal(ruling.blocking)
            if last or (denied := await reservations.evict(denied, [resource], LONG_S)):
                return denied
        for held in ruling.taken_over:
            del world.records[held.lease.resource, held.lease.holder.node]
        promised = mode is Mode.EX and reservations.can_promise([resource])
        self.leases[resource] = world.hold(
            self.me, resource, Guarantee.RESERVATION if promised else Guarantee.NONE, mode
        )
        return None

    async def mount(self, resource: ResourceId = LUN, mode: Mode = Mode.EX) -> str:
        """Says why not, or ""."""
        if denied := await self.lease(resource, mode) or await self.reservations.join([self.leases[resource]]):
            return denied.reason
        self.uses[self.top] = self.uses.get(self.top, 0) + 1
        return ""

    async def umount(self, resource: ResourceId = LUN) -> None:
        self.uses[self.top] = max(0, self.uses.get(self.top, 0) - 1)
        others = [lease for each, lease in self.leases.items() if each != resource]
        await self.reservations.leave(self.leases[resource], others)
        del self.leases[resource]
        self.world.records.pop((resource, self.name), None)

    async def round(self) -> None:
        """One look of the watch, and the tidying that it asks for."""
        await asyncio.gather(*await self.watch.start_round())
        for resource in self.reservations.luns_to_clean_up():
            await self.reservations.clean_up(resource.lun, nullcontext(), self.leases)
        await asyncio.gather(*self.reservations._evictions.values())

    async def answered(self) -> None:
        """Wait until it has heard of every command that was given up."""
        commands = self.reservations.member(LUN.lun).ports._commands
        await until(lambda: not any(commands.is_in_flight(str(path.dev)) for path in self.paths))
