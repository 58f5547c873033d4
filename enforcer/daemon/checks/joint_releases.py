# SPDX-License-Identifier: GPL-2.0-or-later
"""Release the leases of one LUN in one call of the store, if they are ready when it starts."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from enforcer.model.clean_release import Release
from enforcer.stores.interface import KeepsCleanReleases
from enforcer.util.errors import EnforcerError


@dataclass
class _LunQueue:
    """The releases of one LUN: those that wait, and those that another one has sent."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    waiting: list[Release] = field(default_factory=list)
    errors: dict[Release, EnforcerError | None] = field(default_factory=dict)


class JointReleases:
    """Batches the releases of each LUN.

    A release that is cancelled is never sent afterwards, because its lease may be in use again by then.
    """

    def __init__(self, store: KeepsCleanReleases) -> None:
        self._store = store
        self._queues = WeakValueDictionary[str, _LunQueue]()

    async def release(self, request: Release) -> None:
        """Release one lease, together with others of its LUN.

        It raises as ``LeaseStore.release`` does. LeaseLost may be about another lease of the same call.
        """
        queue = self._queues.setdefault(request.resource.lun, _LunQueue())
        queue.waiting.append(request)
        try:
            async with queue.lock:
                if request not in queue.errors:
                    await self._send(queue)
                if error := queue.errors[request]:
                    raise error
        finally:
            queue.waiting.remove(request)
            queue.errors.pop(request, None)

    async def _send(self, queue: _LunQueue) -> None:
        due = [each for each in queue.waiting if each not in queue.errors]
        error = None
        try:
            await self._store.release_all(due)
        except EnforcerError as raised:
            error = raised
        queue.errors.update((each, error) for each in due if each in queue.waiting)
