# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that lets a caller wait until a disk's content shows whether another node has it too."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from shlex import quote
from typing import Protocol

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.fencing.manager_fencings import ManagerFencings
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.requests.request import GO_ON, Request, Stage
from enforcer.kernel import abi
from enforcer.model.deadlines import ROUND_S, SECOND_NS
from enforcer.model.disks.disk_content import is_content_name
from enforcer.model.disks.resource import Device
from enforcer.model.intent import Source, Verdict
from enforcer.policy.engine import decide
from enforcer.util.clock import boot_ns

_POLL_S = 0.05
_ROUND_GAP_NS = SECOND_NS // 2  # between two rounds that one caller asks for
_ANSWER_NS = 2 * SECOND_NS  # of the caller's time is kept for the lease
_COMPARISON_NS = int(2 * ROUND_S * SECOND_NS)  # a node that runs has answered by then
_PRIVATE = 'if no other node has this very disk, a rule with mode = "off" opens it'


@dataclass(frozen=True, slots=True)
class DiskUncertainty:
    """The reason why a disk may be another node's."""

    disk: str
    node: str = ""  # that is in the way
    is_silent: bool = False  # that node
    fence_remedy: str = ""  # if a fencing of that node is enough
    is_unread: bool = False
    drop_problem: str = ""  # why its cached blocks or its partitions may still be outdated
    has_name: bool = False  # and only lacks a recent read of the store


class DiskComparisons(Protocol):
    async def uncertainty(self, device: Device) -> DiskUncertainty | None:
        """Return the reason that keeps a use waiting, or None."""

    def keep_name(self, device: Device) -> bool:
        """Let its content name stay for the moment that a permit needs. Returns False while that is changing."""

    def compare_again(self, device: Device) -> bool:
        """Ask the nodes that have the name of its disk. Returns False unless the disk may be their disk's copy."""

    def is_comparing(self, device: Device) -> bool:
        """Return True if an answer of another node, or a new name, is still to come."""


class ComparedDiskStage:
    """Waits for the comparison of disks. It permits nothing: the policy decides afterwards."""

    def __init__(
        self,
        devices: Devices,
        policy: CurrentPolicy,
        store: StoreHealth,
        fencings: ManagerFencings,
        comparisons: DiskComparisons | None,
    ) -> None:
        """Set up the stage. ``comparisons`` is None on a node that compares nothing."""
        self._devices, self._policy, self._store, self._comparisons = devices, policy, store, comparisons
        self._fencings = fencings

    async def wait(self, find_again: Stage, request: Request) -> Verdict | None:
        """Wait for the verdict on each disk, and refuse if none comes. A disk may have another name afterwards."""
        found = request.resolved
        if self._comparisons is None or request.entry.op is abi.Op.LOOP or found.device is None:
            return GO_ON
        next_round_ns, devices, fenced = 0, (found.device, *found.others), set[str]()
        while uncertainty := await self._first_uncertainty(self._comparisons, devices):
            now_ns = boot_ns()
            is_late = now_ns >= request.deadline_ns - _ANSWER_NS
            has_asked = now_ns >= request.asked_ns + 2 * _ROUND_GAP_NS  # a store or a node may just have come back
            is_silent = uncertainty.is_silent and uncertainty.node not in fenced
            if is_silent and has_asked and not is_late and await self._fencings.has_fenced(uncertainty.node):
                fenced.add(uncertainty.node)  # the next round may end its claim, and Pacemaker repeats no failed start
            elif is_late or (has_asked and (is_silent or (self._store.error and not uncertainty.is_unread))):
                return self._refuse(request, found.device, uncertainty)
            if now_ns >= next_round_ns:
                self._store.request_round()
                next_round_ns = now_ns + _ROUND_GAP_NS
            await asyncio.sleep(_POLL_S)
        now = (known.device for known in map(self._devices.known.get, (each.dev for each in devices)) if known)
        return await find_again(request) if _content_names(now) != _content_names(devices) else GO_ON

    async def recheck_refusal(self, request: Request, refusal: Verdict) -> Verdict | None:
        """Compare again after a refusal for another node's lease, because its use may have told two copies apart.

        Returns None if a disk has lost its name, by that or during the grant, so that the request must be judged again.
        """
        comparisons, found = self._comparisons, request.resolved
        if comparisons is None or found.device is None:
            return refusal
        devices = (found.device, *found.others)
        if unsure := [each for each in devices if refusal.blocking and comparisons.compare_again(each)]:
            remedy = f"{unsure[0].name} has the same content as that node's disk; {_PRIVATE}"
            refusal = replace(refusal, remedy="; ".join(filter(None, (refusal.remedy, remedy))))
            self._store.request_round()
        end_ns = min(request.deadline_ns - _ANSWER_NS, boot_ns() + _COMPARISON_NS)
        while any(map(comparisons.is_comparing, unsure)):
            if self._store.error or boot_ns() >= end_ns:
                break
            await asyncio.sleep(_POLL_S)
        return None if self.has_lost_name(request) else refusal

    def has_lost_name(self, request: Request) -> bool:
        """Return True if a disk has lost the name under which it was judged, or is about to.

        A lease for that name opens nothing. After False, the name stays until the caller has passed the guard.
        """
        comparisons, found = self._comparisons, request.resolved
        if comparisons is None or found.device is None:
            return False
        devices, now = (found.device, *found.others), self._devices.content_names
        if not all(map(comparisons.keep_name, devices)):
            return True
        names = _content_names(devices)
        due = {now[r.lun] for each in devices for r in each.resources if r.lun in now}
        return not due <= names or bool(names and names.difference(now.values()))

    async def _first_uncertainty(
        self, comparisons: DiskComparisons, devices: Sequence[Device]
    ) -> DiskUncertainty | None:
        """Return the first reason to wait for one of these devices, or None.

        There is no wait for a disk that is not enforced, or that has this node's lease, unless its name is changing.
        """
        while not all(map(comparisons.keep_name, devices)):  # noqa: ASYNC110, the caller's deadline ends it
            await asyncio.sleep(_POLL_S)
        for known in filter(None, [self._devices.known.get(each.dev) for each in devices]):
            is_enforced = known.guarding.guarded and not known.guarding.audit
            needs_lease = is_enforced and not self._devices.table.covering_leases(known.device)
            if needs_lease and (uncertainty := await comparisons.uncertainty(known.device)):
                return uncertainty
        return None

    def _refuse(self, request: Request, device: Device, uncertainty: DiskUncertainty) -> Verdict:
        request.decision = decide(self._policy.now, request.intent, self._devices.other_nodes.facts(device, ""))
        message, remedy = (
            f"{uncertainty.node} may use {uncertainty.disk} too, because it has a disk with the same UUID",
            "try again",
        )
        if uncertainty.is_silent:
            message += ", and is silent"
            retire = f"enforcer node retire {quote(uncertainty.node)}"
            fencing = f"; or {uncertainty.fence_remedy}" if uncertainty.fence_remedy else ""
            remedy = f"start {uncertainty.node} and its enforcerd{fencing}; or, if it has left for good: {retire}"
        elif uncertainty.is_unread:
            message = f"{uncertainty.disk} has no identity, and does not answer in time"
        elif uncertainty.drop_problem and not self._store.error:
            message = f"another node may have written to {uncertainty.disk}, and {uncertainty.drop_problem}"
            remedy = "close what reads it, and try again"
        elif self._store.error or not uncertainty.node:
            reason = self._store.error or "it has not answered in time"
            message = f"only the lease store can tell whether another node uses {uncertainty.disk}: {reason}"
            remedy = "try again when the lease store answers"
        else:
            message += ", and their comparison has not ended"
        return request.refuse(Source.STORE, message, remedy if uncertainty.has_name else f"{remedy}; {_PRIVATE}")


def _content_names(devices: Iterable[Device]) -> set[str]:
    return {resource.lun for device in devices for resource in device.resources if is_content_name(resource.lun)}
