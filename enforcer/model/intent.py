# SPDX-License-Identifier: GPL-2.0-or-later
"""A request as policy rules and audit records know it, and its verdict."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from enforcer.model.disks.resource import Device, DevNum, Mode, UseKind
from enforcer.model.effect import Effect
from enforcer.model.lease import HeldLease
from enforcer.model.workload import Workload

__all__ = ["DENIED", "Caller", "Effect", "Intent", "Judged", "Source", "Verdict", "Waited"]

# The reason of a fail-mode verdict begins so if the kernel's upcall ended with EACCES.
DENIED = "SELinux (or another security module) did not let the caller ask enforcerd"


class Source(StrEnum):
    """The origin of a verdict."""

    POLICY = "policy"  # rules alone
    STORE = "store"  # the lease store
    VETO = "veto"  # a mark on the disk itself
    CLUSTER = "cluster"  # the stack that a cluster filesystem hangs on
    VIEW = "view"  # the cluster manager
    PREPARE = "prepare"  # a step that a rule wants before the mount
    SYSTEM = "system"  # a system device is never guarded
    GUARD = "guard"  # the kernel table, without asking the daemon
    DEADLINE = "deadline"  # no answer in time
    FAIL_MODE = "fail-mode"  # the daemon was dead: on_daemon_dead
    CALLER_GONE = "caller-gone"  # the caller was killed while it waited


@dataclass(slots=True, unsafe_hash=True)  # not frozen: a frozen one is slower to make, and callers wait
class Caller:
    """The process that makes a request.

    Strings come from other people's processes: escape them before showing them anywhere.
    """

    pid: int
    tid: int
    uid: int
    comm: str
    exe: str = ""
    build_id: str = ""
    cgroup: str = ""
    unit: str = ""
    mount_ns: int = 0
    syscall: str = ""


@dataclass(slots=True, unsafe_hash=True)  # not frozen: a frozen one is slower to make, and callers wait
class Intent:
    """A request: what a caller wants, as the kernel reported it and as the daemon resolved it."""

    id: int  # unique on this node in this boot; the number at the end of the id in audit records
    kind: UseKind
    caller: Caller
    fstype: str = ""
    source: str = ""
    target: str = ""
    read_only: bool = False
    dev: DevNum | None = None
    device: Device | None = None
    asked_ns: int = 0  # CLOCK_BOOTTIME at which the kernel asked
    source_cut: bool = False  # the source was longer than the kernel hands on: ``source`` is only how it begins
    workload: Workload | None = None  # in Kubernetes
    arguments: tuple[str, ...] = field(default=(), repr=False)  # the caller's, in Kubernetes; never recorded


@dataclass(frozen=True, slots=True)
class Judged:
    """The policy's verdict on a request, with all facts that it used.

    With these, another policy can judge the request again.
    """

    verdict: str  # "permit", "lease" or "refuse"
    mode: str
    devices: tuple[tuple[Device, frozenset[str]], ...] = ()  # each of its set, and the other nodes that see it
    unresolved: str = ""
    alone: bool = False


@dataclass(frozen=True, slots=True)
class Waited:
    """The step that has taken most of a request's time."""

    step: str  # such as "the marks of sdb"
    ns: int
    unnumbered: str = field(default="", compare=False)  # the step without the number of another request, if it has one

    def __str__(self) -> str:
        return f"waited {self.ns / 1e9:.1f} s for {self.step}"


@dataclass(slots=True, unsafe_hash=True)  # not frozen: a frozen one is slower to make, and callers wait
class Verdict:
    """The answer and everything that explains it."""

    effect: Effect
    errno: int  # 0 or a positive errno
    source: Source
    reason: str  # one clause for people
    rule: str = ""  # id of the rule that decided, "" for a default
    default: str = ""  # name of the default that decided ("implicit", "multi_attached"), if no rule did
    generation: int = 0
    store: str = ""
    token: int = 0
    blocking: tuple[HeldLease, ...] = ()
    remedy: str = ""
    stages_ns: dict[str, int] = field(default_factory=dict)  # latency by stage: classify, policy, store, prepare
    carrier: bool = False  # a multipath map takes its paths: no lease, and no use
    shared: bool = False  # a cluster filesystem, under a lease that other nodes may have too
    final: bool = True  # False: not for the record; a later gate judges the same mount, and records its verdict
    veto: str = ""  # which kind of mark objects, if Source.VETO; which cluster manager, if Source.VIEW
    judged: Judged | None = field(default=None, compare=False)  # None if the policy was not asked
    commands_only: bool = False  # the open of a reservation tool, or a probe: no lease, and no use
    shown_to_caller: bool = False  # its caller has just read the same refusal on its terminal
    left_to_kernel: bool = False  # no permit: the kernel decides and records, as it does without a daemon
    reader: bool = False  # a read-only mount of read-only devices
    waited: Waited | None = field(default=None, compare=False)  # None for a quick request
    lease_mode: Mode | None = None  # of the lease that ``token`` belongs to
    forbidden: bool | None = None  # of a refusal by the policy: the rule's own verdict is "refuse"
    may_not_ask: bool | None = None  # of Source.FAIL_MODE: a security module has kept the caller from asking
    needs_rebuild: bool = False  # of Source.STORE: it is stopped until somebody rebuilds it
    self_test: bool = False  # the refusal that ``enforcer selftest`` has asked for
