# SPDX-License-Identifier: GPL-2.0-or-later
"""A node without a kernel: tables that are dicts, disks that are made up, a store that loses answers on demand."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypeVar

import pytest
from lab_rosters import LabRosters
from lab_waiting import LONG_S

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.checks import marks
from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.leases import leases as leases_module
from enforcer.daemon.leases import session_liveness
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.release import releaser
from enforcer.daemon.requests import default_wait
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.usage import counts as use_counts
from enforcer.daemon.usage.counts import UseCounts
from enforcer.daemon.wiring import lease_parts
from enforcer.daemon.wiring.devices import make_devices
from enforcer.kernel import abi
from enforcer.kernel.abi import GuardState
from enforcer.model.disks.resource import Device, DevNum, Mode, ResourceId, UseKind
from enforcer.model.lease import Claim, Denied, Granted, Guarantee, HeldLease, Holder, Lease, LeaseStatus, NodeRecord
from enforcer.model.reservations.roster import RosterMember
from enforcer.policy.rules import Defaults, Match, Policy, Rule
from enforcer.storage.identity.system import SystemDevices
from enforcer.storage.usage.scan import Usage
from enforcer.stores.exclusion import NodeLiveness, judge
from enforcer.stores.refusals import make_refusal
from enforcer.util import clock
from enforcer.util.errors import LeaseLost, StoreUnavailable
from tools.rig.disks import Does, LabDisks
from tools.rig.leases import ignore, lab_leases, no_bystanders, no_outdated_stacks
from tools.rig.rounds import RoundParts
from tools.rig.tables import DictTables

T = TypeVar("T")
ME = Holder("node-1", "boot-1", "session-1")
OTHER = Holder("node-2", "boot-9", "session-9")
DISK, PART, PART2, SECOND = DevNum(8, 0), DevNum(8, 1), DevNum(8, 2), DevNum(8, 16)
A, A1, A2, B = ResourceId("wwn-a"), ResourceId("wwn-a", ("p1",)), ResourceId("wwn-a", ("p2",)), ResourceId("wwn-b")
SAN = Rule("san", frozenset(UseKind) - {UseKind.UMOUNT}, match=Match(device=("wwn-*",)))
SECONDS = 1_000_000_000
MOMENTS = {name: getattr(default_wait, name) for name in ("_GRACE_NS", "_AUDIT_GRACE_NS")}


def run(work: Coroutine[Any, Any, T]) -> T:
    return asyncio.run(work)


async def turn(times: int = 5) -> None:
    for _ in range(times):
        await asyncio.sleep(0)


def disk(dev: DevNum, name: str, *resources: ResourceId, **more: Any) -> Device:
    aliases = tuple(map(str, sorted(resources)))
    return Device(dev, name, tuple(sorted(resources)), aliases, **more)


BOTH = disk(DevNum(253, 0), "dm-0", A1, B, below=(PART, DISK, SECOND))  # a volume over two LUNs


class Store:
    """Keeps the store's promises, and its answers to itself for as often as ``loses`` says."""

    name = "fake"
    ttl_s = None
    gone_after_s = 0.1

    def __init__(self) -> None:
        self.records: dict[tuple[ResourceId, str], Lease] = {}
        self.told: dict[ResourceId, int] = {}
        self.present = {each.node: each for each in (ME, OTHER)}
        self.token = 100
        self.calls: list[str] = []
        self.loses: dict[str, int] = {}  # does it, and does not answer
        self.out_of_reach = False
        self.during: Callable[[str], Coroutine[Any, Any, None]] | None = None
        self.seen: tuple[NodeRecord, ...] = ()
        self.published: list[tuple[frozenset[str], str]] = []
        self.facts: list[Mapping[str, str]] = []
        self.fenced: dict[tuple[str, str], str] = {}
        self.turns: dict[str, tuple[str, int]] = {}
        self.members: dict[str, tuple[RosterMember, ...]] = {}

    def rosters(self) -> LabRosters:
        return LabRosters(ME, self.members, self.records, lambda: NodeLiveness(self.present), self._reach)

    async def open(self) -> None: ...

    async def close(self) -> None: ...

    async def _reach(self, call: str) -> None:
        self.calls.append(call)
        if self.during:
            await self.during(call)
        if self.out_of_reach:
            raise StoreUnavailable("the lease store did not answer")

    async def _answer(self, call: str) -> None:
        if self.loses.get(call, 0) > 0:
            self.loses[call] -= 1
            raise StoreUnavailable("the answer was lost")
        if self.during:
            await self.during(call + " done")

    def hold(self, resource: ResourceId, holder: Holder = OTHER, mode: Mode = Mode.EX, **terms: Any) -> Lease:
        """A record that comes from elsewhere, or of which our process was never told."""
        self.token += 1
        lease = Lease(resource, mode, holder, self.token, "2026-01-01T00:00:00Z", **terms)
        self.records[resource, holder.node] = lease
        return lease

    def ours(self) -> dict[ResourceId, int]:
        return {r: lease.token for (r, node), lease in self.records.items() if node == ME.node}

    def _held(self, lun: str | None = None) -> list[HeldLease]:
        witness = NodeLiveness(self.present)
        leases = [lease for lease in self.records.values() if lun in (None, lease.resource.lun)]
        return [HeldLease(lease, witness.liveness(lease.holder)) for lease in leases]

    async def acquire(self, claims: frozenset[Claim], facts: Mapping[str, str], *, budget_s: float) -> Granted | Denied:
        self.facts.append(facts)
        try:
            await self._reach("acquire")
        except StoreUnavailable as error:
            return Denied(LeaseStatus.UNKNOWN, str(error))
        ruling = judge(claims, ME, self._held())
        if ruling.blocking:
            return make_refusal(ruling.blocking)
        fresh = ruling.is_fresh(self.told)
        if ruling.held_token is None:
            self.token += 1
            for lease in ruling.leases(self.token, "", Guarantee.NONE, dict(facts)):
                self.records[lease.resource, ME.node] = lease
        leases = tuple(self.records[resource, ME.node] for resource in ruling.wanted)
        try:
            await self._answer("acquire")
        except StoreUnavailable as error:
            return Denied(LeaseStatus.UNKNOWN, str(error))
        self.told.update((lease.resource, lease.token) for lease in leases)
        return Granted(leases[0].token, leases, fresh)

    async def release(self, resources: frozenset[ResourceId], token: int) -> None:
        await self._reach("release")
        mine = {r for r in resources if (r, ME.node) in self.records and self.records[r, ME.node].token == token}
        for resource in mine:
            del self.records[resource, ME.node]
        await self._answer("release")
        if mine != resources:
            raise LeaseLost("not held under that token any more")

    async def leases(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        await self._reach("leases")
        found = tuple(self._held(lun))
        await self._answer("leases")
        return found

    async def last_grants(self) -> Mapping[str, tuple[str, int]]:
        return dict(self.turns)

    async def fences(self) -> Mapping[tuple[str, str], str]:
        await self._reach("fences")
        return dict(self.fenced)

    async def nodes(self) -> tuple[NodeRecord, ...]:
        await self._reach("nodes")
        return self.seen

    async def publish(self, luns: frozenset[str], policy_digest: str) -> None:
        await self._reach("publish")
        self.published.append((luns, policy_digest))

    async def fence_confirm(self, node: str, boot_id: str, by: str, *, force: bool = False) -> None: ...

    async def adopt(self) -> tuple[Lease, ...]:
        await self._reach("adopt")
        mine = [
            lease
            for lease in self.records.values()
            if (lease.holder.node, lease.holder.boot_id) == (ME.node, ME.boot_id)
        ]
        await self._answer("adopt")
        return tuple(replace(lease, holder=ME) for lease in mine)

    async def forget_old_boots(self) -> tuple[Lease, ...]:
        await self._reach("forget_old_boots")
        old = [key for key, le in self.records.items() if le.holder.node == ME.node and le.holder.boot_id != ME.boot_id]
        return tuple(self.records.pop(key) for key in old)


class NodeDisks(LabDisks):
    """Notes what the guard's table says of a device whenever something is done to it."""

    def __init__(self, node: Node) -> None:
        super().__init__(node.sysfs)
        self.node = node

    def does(self, what: Does, dev: DevNum) -> None:
        if what is Does.CLAIM:
            self.node.probed.append((dev, self.node.state(dev)))
        elif what is Does.DROP:
            self.node.dropped.append((dev, self.node.state(dev)))
        elif what is Does.COUNT:
            self.node.count_openers(dev)
        super().does(what, dev)

    def is_open(self, dev: DevNum) -> bool | None:
        counts = self.node.tables.ledger.get(dev.to_kernel()) or abi.LedgerEntry()
        return bool(self.node.openers.get(dev) or dev in self.node.used or counts.uses > counts.unpermitted)

    def reset_inflight(self, dev: DevNum) -> None:
        self.node.tables.ledger[dev.to_kernel()].inflight = 0

    def scan_uses(self) -> dict[DevNum, Usage]:
        self.node.scans += 1
        return self.node.found()


@dataclass
class Node:
    """Two LUNs, one of them with two partitions, all guarded; and what the test makes of them."""

    sysfs: Path
    store: Store = field(default_factory=Store)
    tables: DictTables = field(default_factory=DictTables)
    there: dict[DevNum, Device] = field(default_factory=dict)
    current: CurrentPolicy = field(
        default_factory=lambda: CurrentPolicy(Policy(rules=(SAN,), defaults=Defaults(), generation=7))
    )
    used: dict[DevNum, Usage] = field(default_factory=dict)  # what a scan of /proc finds
    scans: int = 0
    openers: dict[DevNum, int] = field(default_factory=dict)  # who has it open, whatever our own counts say
    carriers: set[DevNum] = field(default_factory=set)  # held by multipath maps or their pieces alone
    map_of_table: DevNum | None = None  # which map a table is loaded for
    probed: list[tuple[DevNum, GuardState]] = field(default_factory=list)
    dropped: list[tuple[DevNum, GuardState]] = field(default_factory=list)
    later_ns: int = 0  # how far the clock was put on
    session_until_ns: int | None = None
    sessions: bool = False
    system: dict[DevNum, str] = field(default_factory=dict)
    multi_attached: Callable[[str], bool] | None = None  # asked for a store that knows this node alone
    tell: Callable[..., None] = lambda *_: None  # hears of each change of its leases

    @property
    def policy(self) -> Policy:
        """The one in force."""
        return self.current.now

    @policy.setter
    def policy(self, policy: Policy) -> None:
        self.current.now = policy

    def __post_init__(self) -> None:
        self.disks = NodeDisks(self)

    def build(self) -> None:
        """The daemon's parts; once more for a daemon that starts again."""
        identities: Any = SimpleNamespace(
            devices=lambda: tuple(self.there),
            resolve=self.resolve,
            resolve_many=lambda some: [(identities.generation(dev), identities.resolve(dev)) for dev in some],
            generation=lambda dev: self.there[dev].name if dev in self.there else None,
            system=self.system,
            dm_device=lambda **_: self.map_of_table,
            is_held_only_by_carriers=lambda dev, **_: dev in self.carriers,
            is_multipath=lambda dev: dev == MAP,
            refresh_names=lambda: False,
            read_all_names=lambda: None,
        )
        self.devices = make_devices(
            self.tables,
            identities,
            policy=self.current,
            system=lambda **_: SystemDevices(self.system),
            deadline=self.sessions,
            run_dir=None,
            alone=False,
            outdated=no_outdated_stacks(),
        )
        self.client = LeaseClient(self.store, ME, lambda: self.session_until_ns, multi_attached=self.multi_attached)
        uses = UseCounts(self.tables, self.disks)
        self.reserving = self.reservations()
        self.leases = lab_leases(
            self.client, self.devices, uses, self.disks, self.reserving, lambda *what: self.tell(*what)
        )
        for dev in self.there:
            self.devices.scanner.classify(dev)

    def round_parts(self) -> RoundParts:
        return RoundParts(self.client, self.devices, self.leases, self.disks, self.current)

    def reservations(self, *patterns: str) -> Reservations:
        luns = ReservedLuns(patterns, self.sysfs, ME.boot_id)
        return Reservations(
            self.devices, self.store, ME, self.disks, luns, lambda _: (0, 0), notice=ignore, bystanders=no_bystanders()
        )

    def resolve(self, dev: DevNum) -> Device:
        known = self.there.get(dev)
        return known if known is not None else Device(dev, str(dev), (), (), problem=f"{dev} is not there")

    def now(self) -> int:
        return clock.boot_ns() + self.later_ns

    def pass_s(self, seconds: float) -> None:
        self.later_ns += int(seconds * SECONDS)

    def add(self, device: Device) -> Device:
        self.there[device.dev] = device
        (self.sysfs / "sys/dev/block" / str(device.dev)).mkdir(parents=True, exist_ok=True)
        self.disks.write(device.dev, 0, b"")
        if hasattr(self, "devices"):
            self.devices.scanner.classify(device.dev)
        return device

    def found(self) -> dict[DevNum, Usage]:
        """Return the uses of this moment as a scan does, so that each can be read again."""
        found = {dev: replace(used) for dev, used in self.used.items()}
        for dev, used in found.items():
            used._sources.append(lambda dev=dev: self.used.get(dev, Usage()))
        return found

    def entry(self, dev: DevNum) -> Any:
        return self.tables.guard.get(dev.to_kernel())

    def state(self, dev: DevNum) -> GuardState:
        return GuardState(self.entry(dev).state)

    def count(self, dev: DevNum, uses: int = 0, inflight: int = 0, unpermitted: int = 0) -> None:
        """``unpermitted``: of the uses, those that wait for a verdict or were refused."""
        self.tables.ledger[dev.to_kernel()] = abi.LedgerEntry(uses=uses, inflight=inflight, unpermitted=unpermitted)

    def close(self, dev: DevNum, pid: int) -> None:
        """A process has closed the device now."""
        self.tables.closes[dev.to_kernel()] = abi.Close(at_ns=self.now(), tgid=pid)

    def count_openers(self, dev: DevNum) -> None:
        """What the programs in the kernel write down when somebody asks a device's block size."""
        counts = self.tables.ledger.get(dev.to_kernel())
        if counts is not None:
            now = abi.LedgerEntry.from_buffer_copy(counts)
            now.openers, now.looks = 1 + self.openers.get(dev, 0), counts.looks + 1
            self.tables.ledger.put(dev.to_kernel(), now)

    def looked(self) -> list[DevNum]:
        """The disks whose marks were read, each time."""
        return [dev for what, dev in self.disks.done if what is Does.MARKS]

    def opening(self, *devs: DevNum) -> None:
        """Some task is in an open of these, or of none."""
        task = abi.Task(open_depth=len(devs))
        for slot, dev in zip(task.opens, devs, strict=False):
            slot.dev = dev.to_kernel()
        self.tables.tasks[77] = task

    async def take(self, device: Device, request: int = 1) -> Granted:
        outcome = await self.leases.acquire(device, request, {}, budget_s=LONG_S)
        assert isinstance(outcome, Granted), outcome
        return outcome

    async def refused(self, device: Device, request: int = 1) -> Denied:
        outcome = await self.leases.acquire(device, request, {}, budget_s=0.01)
        assert isinstance(outcome, Denied), outcome
        return outcome

    async def hold(self, device: Device) -> Granted:
        """Take it for a use that has begun and is over."""
        granted = await self.take(device)
        self.leases.acquirer.end_permit(1)
        return granted

    def held(self) -> dict[ResourceId, tuple[int, str]]:
        return {lease.resource: (lease.token, str(hold)) for lease, hold in self.leases.held()}


def refuse_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give a holder no moment to let go, or each refusal would take a second. test_default_wait.py tests that."""
    for name in MOMENTS:
        monkeypatch.setattr(default_wait, name, 0)


def make_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    node = Node(tmp_path / "root")
    node.add(disk(DISK, "sda", A))
    node.add(disk(PART, "sda1", A1, below=(DISK,)))
    node.add(disk(PART2, "sda2", A2, below=(DISK,)))
    node.add(disk(SECOND, "sdb", B))
    node.build()

    monkeypatch.setattr(marks, "WATCH_S", 0.01)
    refuse_at_once(monkeypatch)
    monkeypatch.setattr(leases_module, "boot_ns", node.now)
    monkeypatch.setattr(lease_parts, "boot_ns", node.now)
    monkeypatch.setattr(releaser, "boot_ns", node.now)
    monkeypatch.setattr(session_liveness, "boot_ns", node.now)
    monkeypatch.setattr(use_counts, "boot_ns", node.now)
    return node


MAP, PATH2 = DevNum(253, 9), DevNum(8, 32)


def multipath(node: Node, **more: Any) -> None:
    """The second LUN by two paths, with a map over both."""
    node.add(disk(SECOND, "sdb", B, carrier=True))
    node.add(disk(PATH2, "sdc", B, carrier=True))
    node.add(disk(MAP, "dm-9", B, below=(SECOND, PATH2), carrier=True, size_bytes=1 << 20, **more))
