# SPDX-License-Identifier: GPL-2.0-or-later
"""Reference model of the guard's decision, ``enf_decide()`` in ``bpf/decide.h``.

Beside it, where the kernel looks up the short name of a filesystem type.

Both exist twice on purpose. A property test compiles the C side for the host and compares both on every input.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum

from enforcer.kernel.abi import GuardFlag, GuardState


class GuardDecision(IntEnum):
    PASS = 0
    REFUSE = 1
    WOULD_REFUSE = 2
    PASS_BEFORE_ASK = 3


@dataclass(frozen=True, slots=True)
class GuardInput:
    """All inputs of the guard's decision. Times are in nanoseconds of the boot clock."""

    state: GuardState
    guard_flags: GuardFlag
    now_ns: int
    deadline_ns: int
    claim: bool
    in_mount: bool
    asked: bool
    refused: bool
    unknown_allow: bool
    early: bool = False  # of a type that may open its members before it can ask
    cluster: bool = False  # the open of a cluster filesystem that was permitted as such
    reader: bool = False  # the mount is read-only, and once it has asked, it was permitted as a reader
    pool: bool = False  # md or ZFS opens it
    reopen: bool = False  # ZFS does, and has it open still, or had a moment ago
    will_ask: bool = False  # early, and no gate has judged the mount yet, as with fsconfig(2)


def is_lease_live(state: GuardState, flags: GuardFlag, now_ns: int, deadline_ns: int) -> bool:
    """Return True if the lease is ours, and its deadline is in the future, waived or absent."""
    waived = GuardFlag.WAIVER in flags and GuardFlag.WRITTEN in flags
    return state is GuardState.LIVE and (GuardFlag.DEADLINE not in flags or now_ns < deadline_ns or waived)


def covers(flags: GuardFlag, cluster: bool) -> bool:
    """Return True unless other nodes may share the lease and this use is not under their locks.

    No lease covers another use of a device that a reader has.
    """
    if GuardFlag.READER in flags:
        return False
    return GuardFlag.CLUSTER not in flags or cluster


def _may_reopen(q: GuardInput) -> bool:
    in_time = GuardFlag.WAIVER in q.guard_flags or GuardFlag.DEADLINE not in q.guard_flags or q.now_ns < q.deadline_ns
    return q.state in (GuardState.LIVE, GuardState.FREE) and in_time


def decide(q: GuardInput) -> GuardDecision:
    """Return the decision that the kernel makes for the same inputs."""
    if q.in_mount and q.refused:
        return GuardDecision.REFUSE
    if not q.claim or q.state is GuardState.UNGUARDED:
        return GuardDecision.PASS
    if q.reopen and _may_reopen(q):
        return GuardDecision.PASS
    admitted = not q.pool or GuardFlag.POOL in q.guard_flags
    if is_lease_live(q.state, q.guard_flags, q.now_ns, q.deadline_ns) and covers(q.guard_flags, q.cluster) and admitted:
        return GuardDecision.PASS
    if q.in_mount and q.asked and q.reader and GuardFlag.READER in q.guard_flags:
        return GuardDecision.PASS
    beside = q.reader and bool(q.guard_flags & (GuardFlag.BESIDE | GuardFlag.READER))
    if q.in_mount and q.early and not q.asked and (q.will_ask or q.state is not GuardState.ELSEWHERE or beside):
        return GuardDecision.PASS_BEFORE_ASK
    if q.state is GuardState.UNKNOWN and q.unknown_allow:
        return GuardDecision.PASS
    return GuardDecision.WOULD_REFUSE if GuardFlag.AUDIT in q.guard_flags else GuardDecision.REFUSE


def pack_short_name(name: bytes) -> int:
    """Pack a filesystem type's name into one number; return 0 if it is too long."""
    return int.from_bytes(name, "little") if len(name) < 8 else 0


def short_slot(name: int) -> int:
    """Return the index of a packed name in the table ``short_types``."""
    return (name * 0x9E3779B97F4A7C15 & 0xFFFFFFFFFFFFFFFF) >> 54
