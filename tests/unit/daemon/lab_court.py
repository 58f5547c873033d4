# SPDX-License-Identifier: GPL-2.0-or-later
"""The stages of a request on a node without a kernel. Requests are made here, as the kernel's table would have them."""

from __future__ import annotations

import errno
import operator
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from types import SimpleNamespace
from typing import Any, TypeVar

from lab_node import SAN, SECOND, Node, run

from enforcer.cluster.view import ClusterView, NoCluster
from enforcer.daemon.checks.outdated_watch import OutdatedWatch
from enforcer.daemon.devices.local_disks import LocalDisks
from enforcer.daemon.devices.outdated_stacks import OutdatedStacks
from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.fencing.fences import Fencer
from enforcer.daemon.judging.deadline_judge import DeadlineJudge
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.lvm.parts import VolumeParts
from enforcer.daemon.lvm.volumes import VolumeService
from enforcer.daemon.pools.judge import PoolJudge
from enforcer.daemon.pools.watch import PoolWatch
from enforcer.daemon.prepare.preparation import MountPreparation
from enforcer.daemon.requests.judge import NO_PODS, PodStages
from enforcer.daemon.requests.request import AskEntry, Request
from enforcer.daemon.requests.stages.manager_stage import ManagerStage
from enforcer.daemon.requests.stages.resolver import DeviceResolver
from enforcer.daemon.usage.replica_flags import ReplicaFlags
from enforcer.daemon.wiring import judging as wiring
from enforcer.kernel.abi import AskFlag, Op
from enforcer.model.disks.resource import DevNum, UseKind
from enforcer.model.intent import Effect, Intent, Verdict
from enforcer.policy.rules import Defaults, Policy, Rule
from enforcer.settings import Settings
from enforcer.storage import dmtable
from enforcer.storage.dmtable import DmTable, DmTableError
from enforcer.storage.filesystems.companions import Companions
from enforcer.storage.lvm.maps import VolumeMaps
from enforcer.util.clock import boot_ns
from tools.rig.leases import lab_fencings, no_fence_agents

T = TypeVar("T")
LOCAL = DevNum(8, 32)  # no rule speaks of it
BROKEN = DevNum(8, 48)
ONLY_SWAP = replace(SAN, on=frozenset({UseKind.SWAP}))


@dataclass
class Court:
    node: Node
    beside: Companions = field(default_factory=lambda: Companions(()))
    paths: dict[bytes, DevNum] = field(default_factory=dict)
    options: list[bytes] = field(default_factory=list)
    table: DmTable | DmTableError = field(default_factory=lambda: DmTable("vol", "", None, ()))
    view: ClusterView = field(default_factory=NoCluster)
    fences: Fencer | None = None
    runs: Any = None
    clearing: Any = None
    pods: PodStages = NO_PODS
    whole_groups: tuple[str, ...] = ()
    managers: Any = None  # of guests
    recorded: list[tuple[Intent, Verdict]] = field(default_factory=list)  # about the single disks of a ZFS command
    _made: dict[str, tuple[tuple[object, ...], Any]] = field(default_factory=dict)

    def _kept(self, name: str, make: Callable[[], T], *inputs: object) -> T:
        """As in a daemon, a part outlasts a request. It is made anew after a restart, or if an input is replaced."""
        inputs = (self.node.leases, *inputs)
        if name not in self._made or not all(map(operator.is_, inputs, self._made[name][0])):
            self._made[name] = inputs, make()
        return self._made[name][1]

    @property
    def parts(self) -> VolumeParts:
        node = self.node
        maps = VolumeMaps(node.disks, self.whole_groups, lambda _: False)
        make = partial(VolumeParts, node.client, node.devices, node.leases, maps, lambda *_: None, lambda _: None)
        return self._kept("parts", make, self.whole_groups)

    @property
    def volumes(self) -> VolumeService:
        make = partial(VolumeService, self.node.client, self.parts, managers=self.managers)
        return self._kept("volumes", make, self.parts, self.managers)

    @property
    def watch(self) -> PoolWatch:
        node = self.node
        make = partial(PoolWatch, node.devices, node.leases, node.disks, node.current, SimpleNamespace(adopted=True))
        return self._kept("watch", make)

    @property
    def replicas(self) -> ReplicaFlags:
        node = self.node
        make = partial(ReplicaFlags, node.devices, node.leases.uses, node.leases.readers, node.disks, node.sysfs)
        return self._kept("replicas", make)

    def judge(self, entry: AskEntry) -> tuple[Intent, Verdict]:
        """The verdict about a new request, and the request as its record tells it."""
        return run(self.judging(entry))

    async def judging(self, entry: AskEntry) -> tuple[Intent, Verdict]:
        request = Request.from_entry(replace(entry, asked_ns=boot_ns()))
        verdict = await self.in_time().verdict(request)
        return request.intent, verdict

    def in_time(self, stages: Any = None) -> DeadlineJudge:
        node, stages = self.node, stages or self.stages()
        return DeadlineJudge(
            stages, self.preparation(), node.current, node.devices.catalogue, "fake", node.leases.is_covered
        )

    def without_verdict(self, entry: AskEntry, error: Exception) -> Verdict:
        """What the caller is told if the stages end like this."""

        async def judge(_request: Request) -> Verdict:
            raise error

        return run(self.in_time(SimpleNamespace(judge=judge)).verdict(Request.from_entry(entry)))

    def preparation(self) -> MountPreparation:
        node = self.node
        find = resolver_of(node).resolve
        return MountPreparation(node.current, self.runs, find, self.clearing)

    def stages(self) -> PoolJudge:
        return self._kept("stages", self._wire, self.view, self.fences, self.volumes, self.pods)

    def _wire(self) -> PoolJudge:
        """Call the daemon's own wiring."""
        node = self.node
        base: Any = SimpleNamespace(
            settings=Settings(),
            me=node.client.me,
            policy=node.current,
            store=node.store,
            store_health=StoreHealth(),
            recorder=SimpleNamespace(
                record_verdict=lambda intent, verdict, *_: self.recorded.append((intent, verdict))
            ),
            disks=node.disks,
            reserved=ReservedLuns((), node.sysfs, node.client.me.boot_id),
            run_dir=node.sysfs,
        )
        core: Any = SimpleNamespace(
            tables=node.tables,
            devices=node.devices,
            client=node.client,
            leases=node.leases,
            reservations=node.reserving,
        )
        return wiring._make_judge(
            base,
            core,
            resolver=resolver_of(node),
            manager_stage=ManagerStage(self.view, node.leases, lvm_programs=()),
            fences=self.fences or no_fence_agents(node.store, node.client.me),
            fencings=lab_fencings(self.view, node.store, node.client.me.node),
            volumes=self.volumes,
            pods=self.pods,
            pools=self.watch,
            replicas=self.replicas,
            outdated=outdated_watch_of(node),
            claims=None,
            comparisons=None,
        )

    def rules(self, *rules: Rule, **defaults: Any) -> None:
        self.node.policy = Policy(rules=rules, defaults=Defaults(**defaults), generation=8)
        for dev in self.node.there:
            self.node.devices.scanner.classify(dev)

    def companions(self, _dev: DevNum, _fstype: str, options: bytes, **_more: object) -> Companions:
        self.options.append(options)
        return self.beside


def resolver_of(node: Node) -> DeviceResolver:
    local = LocalDisks(node.devices.table, node.devices.catalogue, node.tables, node.disks)
    return DeviceResolver(node.devices, node.leases, node.tables, node.disks, local)


def outdated_watch_of(node: Node) -> OutdatedWatch:
    stacks = OutdatedStacks(node.sysfs / "outdated.json", node.client.me.boot_id)
    return OutdatedWatch(stacks, node.devices, node.tables, node.disks, node.client.me, lambda *_: None)


def entry(op: Op = Op.FILE_OPEN, dev: DevNum | None = SECOND, *, flags: int = 0, **more: Any) -> AskEntry:
    empty: dict[str, Any] = dict.fromkeys(("arg", "cmd", "mount_ns"), 0)
    texts: Mapping[str, bytes] = {"comm": b"prog", "fstype": b"", "source": b"", "target": b""}
    return AskEntry(
        **{
            **empty, **texts, "op": op, "number": 5, "tid": 4194305, "tgid": 4194305, "uid": 0, "start_ns": 1,
            "asked_ns": boot_ns(), "dev": dev, "syscall_nr": 257, "flags": AskFlag(flags), **more,
        }
    )  # grouped by meaning  # fmt: skip


def mount(dev: DevNum | None = SECOND, op: Op = Op.SB_MOUNT, **more: Any) -> AskEntry:
    return entry(op, dev, **{"fstype": b"ext4", "target": b"/srv", "syscall_nr": 165, **more})


def refuses(verdict: Verdict, number: int = errno.EBUSY) -> bool:
    return (verdict.effect, verdict.errno, verdict.token) == (Effect.REFUSE, number, 0)


LATE, MISTAKE = TimeoutError(), RuntimeError("a mistake")
TABLE = entry(Op.FILE_IOCTL, None, syscall_nr=16, cmd=dmtable.DM_TABLE_LOAD)
