# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps the labels of the guarded disks. No event tells that another node has created a stack on one."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

from enforcer.boot.hold import members
from enforcer.boot.hold.members import Member
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.storage.disk_access import DiskAccess, Patience, Question

_LABEL = Patience(5.0)
_AT_ONCE = 8
_FRESH_S = 2.0
_SHARE = 0.02  # of the time, at most, goes into reading labels again
_Key = tuple[DevNum, tuple[ResourceId, ...]]  # a number alone may be another disk's by now


class Labels:
    def __init__(self, disks: DiskAccess) -> None:
        self._disks = disks
        self._read: dict[_Key, Member | None] = {}
        self._fresh_until_s = 0.0

    async def of(self, devices: Sequence[Device], *, anew: bool) -> dict[DevNum, Member | None]:
        """Return the label of each device that has ever answered. ``anew`` reads all, however long that takes."""
        clock = asyncio.get_running_loop().time
        began_s, keys = clock(), {(device.dev, device.resources): device for device in devices}
        self._read = {key: member for key, member in self._read.items() if key in keys}
        anew = anew or began_s >= self._fresh_until_s
        wanted = [key for key in keys if anew or key not in self._read]
        for at in range(0, len(wanted), _AT_ONCE):
            some = wanted[at : at + _AT_ONCE]
            asks = (partial(members.read, self._disks, keys[key], self._read.get(key)) for key in some)
            questions = [Question(_LABEL, key[0], ask) for key, ask in zip(some, asks, strict=True)]
            answers = await self._disks.ask_in_turn(questions, in_order=0)
            self._read |= {key: x for key, x in zip(some, answers, strict=True) if not isinstance(x, Exception)}
        if anew:
            self._fresh_until_s = clock() + max(_FRESH_S, (clock() - began_s) / _SHARE)
        return {dev: member for (dev, _), member in self._read.items()}
