# SPDX-License-Identifier: GPL-2.0-or-later
"""Cache the labels of the guarded disks.

No event reports that another node has created a stack on one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

from enforcer.boot.hold import members
from enforcer.boot.hold.members import StackMember
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.storage.disk_access import DiskAccess, DiskQuery, WaitPolicy

_LABEL_WAIT = WaitPolicy(5.0)
_BATCH_SIZE = 8
_FRESH_S = 2.0
_MAX_TIME_SHARE = 0.02  # of the time, at most, goes into reading labels again
_Key = tuple[DevNum, tuple[ResourceId, ...]]  # a number alone may be another disk's by now


class LabelCache:
    def __init__(self, disks: DiskAccess) -> None:
        self._disks = disks
        self._cached: dict[_Key, StackMember | None] = {}
        self._fresh_until_s = 0.0

    async def read(self, devices: Sequence[Device], *, force: bool) -> dict[DevNum, StackMember | None]:
        """Return the label of each device that has ever answered.

        ``force`` reads all of them again, however long that takes.
        """
        clock = asyncio.get_running_loop().time
        began_s, keys = clock(), {(device.dev, device.resources): device for device in devices}
        self._cached = {key: member for key, member in self._cached.items() if key in keys}
        force = force or began_s >= self._fresh_until_s
        wanted = [key for key in keys if force or key not in self._cached]
        for at in range(0, len(wanted), _BATCH_SIZE):
            batch = wanted[at : at + _BATCH_SIZE]
            asks = (partial(members.read, self._disks, keys[key], self._cached.get(key)) for key in batch)
            questions = [DiskQuery(_LABEL_WAIT, key[0], ask) for key, ask in zip(batch, asks, strict=True)]
            answers = await self._disks.ask_batch(questions, in_order=0)
            self._cached |= {key: x for key, x in zip(batch, answers, strict=True) if not isinstance(x, Exception)}
        if force:
            self._fresh_until_s = clock() + max(_FRESH_S, (clock() - began_s) / _MAX_TIME_SHARE)
        return {dev: member for (dev, _), member in self._cached.items()}
