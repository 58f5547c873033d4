# SPDX-License-Identifier: GPL-2.0-or-later
"""The reservations that this node keeps without a lease: for ``status``, and the verb ``reservations-give-up``."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from dataclasses import asdict, replace

from enforcer.daemon.control.server import Answer
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.reservations.membership import Membership
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Holder
from enforcer.model.reservations.left_keys import LeftoverKeys, describe_leftover_keys
from enforcer.model.reservations.roster import RosterRole
from enforcer.storage.reservations.key_notes import KeyNotes
from enforcer.storage.reservations.keys import is_kept
from enforcer.stores.refusals import fence_command
from enforcer.util.errors import EnforcerError

_GIVE_UP_S = 15.0  # drain asks at shutdown, and a silent array must not hold that up


class LeftoverKeysVerb:
    """Reports and gives up the reservations without a lease.

    The status shows what the daemon has seen last. Only the verb asks the storage.
    """

    def __init__(self, reservations: Reservations, leases: Leases, notes: KeyNotes) -> None:
        self._reservations = reservations
        self._leases = leases
        self._notes = notes
        self._running: set[asyncio.Task[None]] = set()

    def status(self) -> dict[str, object]:
        held = {lease.resource.lun for lease, _ in self._leases.held()}
        idle = (each for each in self._members() if each.role in (None, RosterRole.IDLE) and each.lun not in held)
        left = [asdict(_leftover_keys(member)) for member in idle if member.may_have_left_keys]
        return {"reservations_left": left} if left else {}

    async def give_up(self, _request: Mapping[str, object]) -> Answer:
        """Leave each LUN that nothing needs, now. That goes on after the answer if the storage is slow."""
        for member in self._members():
            task = asyncio.create_task(self._leave(member))
            self._running.add(task)
            task.add_done_callback(self._running.discard)
        if self._running:
            await asyncio.wait(self._running, timeout=_GIVE_UP_S)
        return {"reservations_left": [], **self.status()}

    def _members(self) -> list[Membership]:
        return [self._reservations.member(lun) for lun in sorted(self._notes.luns) if self._reservations.is_enabled]

    async def _leave(self, member: Membership) -> None:
        async with member.lock:
            pass  # a LUN that the watch is reading would be passed over
        with contextlib.suppress(EnforcerError, OSError):
            await self._leases.releaser.try_release(ResourceId(member.lun))


def _leftover_keys(member: Membership) -> LeftoverKeys:
    report = member.last_report
    own = member.own_keys(report) if report is not None else ()
    problem = "" if member.evicted or any(map(is_kept, own)) else "the storage keeps it"
    left = describe_leftover_keys(
        member.lun, report, own, evicted=[each.node for each in member.evicted], problem=problem
    )
    if not (left.stands and member.evicted):
        return left
    # While the roster has an evicted boot, the daemon would reserve the LUN again.
    off = fence_command(Holder(*member.evicted[0].boot, ""))
    return replace(left, remedy=f"it ends when that node has ended its uses there, or has rebooted; {off}")
