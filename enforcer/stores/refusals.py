# SPDX-License-Identifier: GPL-2.0-or-later
"""The texts of the refusal that every store gives if another node holds a lease: "in use on ...", "stranded: ..."."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from enforcer.model.disks.pools import is_pool, pools_in
from enforcer.model.disks.resource import Mode
from enforcer.model.disks.volumes import is_change
from enforcer.model.lease import (
    POD,
    UNREPORTED,
    Denied,
    Granted,
    Guarantee,
    HeldLease,
    Holder,
    Lease,
    LeaseStatus,
    Liveness,
)
from enforcer.util.errors import FencingHint


def make_refusal(blocking: tuple[HeldLease, ...]) -> Denied:
    """Build the refusal that names the blocking holder.

    If all holders are stranded, its hint has the commands that confirm their fencing.
    """
    live = [held for held in blocking if held.liveness is Liveness.LIVE]
    if live:
        first = live[0].lease
        reason = f"in use on {first.holder.node} since {first.since}" + (" by a reader" * (first.mode is Mode.PR))
        return Denied(
            LeaseStatus.ELSEWHERE, reason + _describe_users(first) + _describe_other_blockers(blocking), blocking
        )
    first = blocking[0].lease
    reason = (
        f"stranded: {first.holder.node} (boot id {first.holder.boot_id}) "
        f"is gone but may still write{_describe_users(first)}"
    )
    reason += f"; {detail}" if (detail := why_unproven(blocking[0])) else ""
    commands = dict.fromkeys(fence_command(held.lease.holder) for held in blocking)
    return Denied(LeaseStatus.ELSEWHERE, reason + _describe_other_blockers(blocking), blocking, "; ".join(commands))


def merge_answers(answers: Sequence[Granted | Denied]) -> Granted | Denied:
    """Join the answers for the uses of a joint set. One refusal refuses the set."""
    grants = [each for each in answers if isinstance(each, Granted)]
    if refusals := [each for each in answers if isinstance(each, Denied)]:
        blocking = tuple(held for each in refusals for held in each.blocking)
        return make_refusal(blocking) if refusals[1:] and blocking else refusals[0]
    leases = tuple(lease for each in grants for lease in each.leases)
    return Granted(max(each.token for each in grants), leases, any(each.fresh for each in grants))


def describe_taker(blocking: Iterable[HeldLease]) -> str:
    """Name the program that has taken the lease of a live holder, as the end of a reason; "" if none is known."""
    live = (held.lease for held in blocking if held.liveness is Liveness.LIVE)
    programs = (lease.facts.get("comm") for lease in live if not is_change(lease.resource))  # LVM's words name it
    return next((f"; the lease was taken by {program}" for program in programs if program), "")


def why_unproven(held: HeldLease) -> str:
    """Describe what is unusual about a stranded lease; "" if its node is simply gone."""
    if held.lease.holder.boot_id.startswith(UNREPORTED):
        message = (
            f"{held.lease.holder.node} could see this LUN, and has not reported since the lease store was restored"
        )
        return message + (", or is back and cannot prove that it is the same machine" if held.namesake else "")
    if held.namesake:
        return (
            f"{held.lease.holder.node} runs under boot id {held.namesake} now, but nothing proves that it is the same "
            "machine: two machines may have one name, as after the restore of a backup"
        )
    if held.liveness is Liveness.STRANDED and held.lease.guarantee is Guarantee.RESERVATION:
        return "it can be evicted once this node has reached the lease store for a whole ttl"
    return ""


def fence_command(holder: Holder) -> FencingHint:
    """Return the command by which an administrator confirms that this boot is silent."""
    return FencingHint(f"enforcer fence confirm {holder.node} --boot-id {holder.boot_id}", holder.node)


def _describe_users(lease: Lease) -> str:
    """Name the pod or the pools that a lease is for."""
    users = [f"pod {lease.facts[POD]}"] if lease.facts.get(POD) else []
    users += map(str, pools_in(lease.facts))
    return f" ({', '.join(users)})" if users else ""


def _describe_other_blockers(blocking: tuple[HeldLease, ...]) -> str:
    count = max(0, sum(not is_pool(held.lease.resource.lun) for held in blocking) - 1)
    return f", and {count} more in the way" if count else ""
