# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps this host in sanlock's lock space, and reports why it is not there."""

from __future__ import annotations

import asyncio
import errno
import logging
import math
import os
from collections.abc import Callable

from enforcer.stores.sanlock.client import LockSpace, SanlockDaemon, describe_result
from enforcer.stores.sanlock.paths import MultipathLookup
from enforcer.util.errors import StoreUnavailable

log = logging.getLogger(__name__)
POLL_S = 1.0  # between checks whether this host is still in the lock space
_MAP_S = 30.0  # for multipathd to create the map
_PATHS_S = 30.0  # between checks of the device that sanlock has open
_JOINED_DIFFERENTLY = (
    "sanlock is in this lock space by another device or host id; undo that change in [store], or reboot"
)
_TIMED_OUT = -202  # SANLK_AIO_TIMEOUT
_TRANSIENT = (-errno.EINPROGRESS, -errno.EAGAIN)


class LockSpaceJoiner:
    """This host's membership in the lock space.

    ``has_leases()``: this boot holds something, as far as the records were read.
    """

    def __init__(
        self, daemon: SanlockDaemon, space: LockSpace, paths: MultipathLookup, has_leases: Callable[[], bool]
    ) -> None:
        self.problem = "has not begun to join"  # why this host is not in the lock space; "": it is
        self.single_path = ""  # on which sanlock renews, although multipath claims it
        self.lasting_failure = ""  # of the last try, unless the disk was only slow
        self._daemon = daemon
        self._space = space
        self._paths = paths
        self._has_leases = has_leases
        self._failure = ""  # of the last try. It is reported during the next one, which may take a minute
        self._map_due_s = math.inf
        self._paths_due_s = 0.0

    async def keep_joined(self, call_s: float) -> None:
        """Join as soon as the daemon answers, and again whenever it has dropped the lock space.

        It never returns.
        """
        while True:
            try:
                await self._check_membership(call_s)
            except StoreUnavailable as error:
                self._set_problem(str(error))
            await asyncio.sleep(POLL_S)

    async def _check_membership(self, call_s: float) -> None:
        space, clock = self._space, asyncio.get_running_loop().time
        result = await self._daemon.membership(space, budget_s=call_s)
        if result:
            self.single_path, self._paths_due_s = "", 0.0
        if result == -errno.ENOENT:
            if awaited := self._wait_reason(clock()):
                self._set_problem(awaited)
                return
            self._set_problem(self._failure or "joins")
            result = await self._daemon.join_and_wait(space, budget_s=2 * space.dead_after_s)
        if result in (0, -errno.EEXIST):
            self._failure, self.lasting_failure, self._map_due_s = "", "", math.inf
            self._set_problem("")
            if clock() >= self._paths_due_s:
                self.single_path = self._paths.opened_by(await self._daemon.pid(budget_s=call_s), space.device)
                self._paths_due_s = clock() + _PATHS_S
            return
        if result not in _TRANSIENT:
            why = _JOINED_DIFFERENTLY if result == -errno.EINVAL else describe_result(result)
            self._failure = f"cannot join as host id {space.host_id}: {why}"
            self.lasting_failure = "" if result == _TIMED_OUT else self._failure
        self._set_problem(self._failure or "joins")

    def _wait_reason(self, now_s: float) -> str:
        """Describe what a join must wait for, or return "".

        A holder does not wait for the map: it would be evicted meanwhile.
        """
        device = self._space.device
        if not os.access(device, os.F_OK):  # else sanlock could find a path there that has not been checked
            return f"waits for {device}, which does not exist"
        if (path := self._paths.claimed_path(device)) and not self._has_leases():
            self._map_due_s = min(self._map_due_s, now_s + _MAP_S)
            if now_s < self._map_due_s:
                return f"waits up to {_MAP_S:g} s for the multipath map of {path}"
        return ""

    def _set_problem(self, problem: str) -> None:
        if problem != self.problem:
            level = logging.WARNING if problem and problem == self._failure else logging.INFO
            log.log(level, "lock space %s: %s", self._space.name, problem or "joined")
        self.problem = problem
        if problem != self.lasting_failure:
            self.lasting_failure = ""
