# SPDX-License-Identifier: GPL-2.0-or-later
"""The stages of a request on a node without a kernel. Requests are made here, as the kernel's table would have them."""

from __future__ import annotations

import errno
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

from lab_node import ME, SAN, SECOND, Node, run

from enforcer.cluster.view import ClusterView, NoCluster
from enforcer.kernel.abi import AskFlag, Op
from enforcer.model.clock import boot_ns
from enforcer.model.intent import Effect, Intent, Verdict
from enforcer.model.resource import DevNum, UseKind
from enforcer.policy.rules import Defaults, Policy, Rule
from enforcer.storage import dmtable
from enforcer.storage.companions import Companions
from enforcer.storage.dmtable import DmTable, DmTableError
from enforcer.workflow.leasing.fencing import Fences
from enforcer.workflow.leasing.manager_fencings import ManagerFencings
from enforcer.workflow.requests.agreement import Agreement
from enforcer.workflow.requests.answer_in_time import AnswerInTime
from enforcer.workflow.requests.consent import Consent
from enforcer.workflow.requests.judge import Judge, PodStages, VolumeStages
from enforcer.workflow.requests.lease_mode import LeaseMode
from enforcer.workflow.requests.lease_stage import LeaseStage
from enforcer.workflow.requests.partition_stage import PartitionStage
from enforcer.workflow.requests.policy_stage import PolicyStage
from enforcer.workflow.requests.preparation import Preparation
from enforcer.workflow.requests.reader_stage import ReaderStage
from enforcer.workflow.requests.request import Entry, Request, Stage
from enforcer.workflow.requests.resolver import Resolver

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
    fences: Fences | None = None
    runs: Any = None
    clearing: Any = None
    volumes: Callable[[Agreement], VolumeStages] = lambda _: VolumeStages()
    pods: PodStages | None = None
    pools: Stage | None = None
    whole: Any = None
    default_wait: Any = None

    def judge(self, entry: Entry) -> tuple[Intent, Verdict]:
        """The verdict about a new request, and the request as its record tells it."""
        return run(self.judging(entry))

    async def judging(self, entry: Entry, stages: Any = None) -> tuple[Intent, Verdict]:
        request = Request.of(replace(entry, asked_ns=boot_ns()))
        verdict = await self.in_time(stages).verdict(request)
        return request.intent, verdict

    def in_time(self, stages: Any = None) -> AnswerInTime:
        node, stages = self.node, stages or self.stages()
        return AnswerInTime(stages, self.preparation(), node.current, node.devices, "fake", node.leases.covered)

    def without_verdict(self, entry: Entry, error: Exception) -> Verdict:
        """What the caller is told if the stages end like this."""

        async def judge(_request: Request) -> Verdict:
            raise error

        return run(self.in_time(SimpleNamespace(judge=judge)).verdict(Request.of(entry)))

    def preparation(self) -> Preparation:
        node = self.node
        find = Resolver(node.devices, node.leases, node.tables, node.disks).find
        return Preparation(node.current, self.runs, find, self.clearing)

    def stages(self) -> Judge:
        node = self.node
        consent = Consent(self.view, node.leases)
        fencings = ManagerFencings(self.view, node.store, ME.node)
        lease = LeaseStage(ME.node, node.devices, node.leases, consent, fencings, self.fences, self.whole)
        agreement = Agreement(consent, lease, default_wait=self.default_wait)
        volumes = self.volumes(agreement)
        return Judge(
            Resolver(node.devices, node.leases, node.tables, node.disks),
            PartitionStage(node.leases, node.disks),
            PolicyStage(node.current, node.devices),
            LeaseMode(node.tables, node.disks),
            agreement,
            volumes,
            ReaderStage(node.leases, node.devices, node.disks, (volumes.use, agreement.reach)),
            pods=self.pods,
            **({"pools": self.pools} if self.pools else {}),
        )

    def rules(self, *rules: Rule, **defaults: Any) -> None:
        self.node.policy = Policy(rules=rules, defaults=Defaults(**defaults), generation=8)
        for dev in self.node.there:
            self.node.devices.classify(dev)

    def companions(self, _dev: DevNum, _fstype: str, options: bytes, **_more: object) -> Companions:
        self.options.append(options)
        return self.beside


def entry(op: Op = Op.FILE_OPEN, dev: DevNum | None = SECOND, *, flags: int = 0, **more: Any) -> Entry:
    empty: dict[str, Any] = dict.fromkeys(("arg", "cmd", "mount_ns"), 0)
    texts: Mapping[str, bytes] = {"comm": b"prog", "fstype": b"", "source": b"", "target": b""}
    return Entry(
        **{
            **empty, **texts, "op": op, "number": 5, "tid": 4194305, "tgid": 4194305, "uid": 0, "start_ns": 1,
            "asked_ns": boot_ns(), "dev": dev, "syscall_nr": 257, "flags": AskFlag(flags), **more,
        }
    )  # grouped by meaning  # fmt: skip


def mount(dev: DevNum | None = SECOND, op: Op = Op.SB_MOUNT, **more: Any) -> Entry:
    return entry(op, dev, **{"fstype": b"ext4", "target": b"/srv", "syscall_nr": 165, **more})


def refuses(verdict: Verdict, number: int = errno.EBUSY) -> bool:
    return (verdict.effect, verdict.errno, verdict.token) == (Effect.REFUSE, number, 0)


LATE, MISTAKE = TimeoutError(), RuntimeError("a mistake")
TABLE = entry(Op.FILE_IOCTL, None, syscall_nr=16, cmd=dmtable.DM_TABLE_LOAD)
