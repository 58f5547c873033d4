# SPDX-License-Identifier: GPL-2.0-or-later
"""Liveness of this node's session, by the deadline that the keeper writes for the kernel."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from enforcer.model.lease import Denied, LeaseStatus
from enforcer.model.request_clock import during, wait_s
from enforcer.util.clock import boot_ns

WAIT_S = 3.0  # for a keeper that has just started, where no caller waits


class SessionLiveness:
    """Checks whether this node's session is live.

    ``deadline_ns()``: boot clock until which it is live, None for a store without sessions.
    """

    def __init__(self, deadline_ns: Callable[[], int | None]) -> None:
        self._deadline_ns = deadline_ns

    def is_live(self) -> bool:
        """Return True while the guard lets anything pass under a lease."""
        deadline = self._deadline_ns()
        return deadline is None or boot_ns() < deadline

    async def wait_until_live(self, budget_s: float) -> Denied | None:
        """Wait briefly for the keeper to write a deadline, and return a refusal if it does not.

        Until then, the guard would refuse what the daemon permits.
        """
        end_ns = boot_ns() + int(min(budget_s, wait_s(WAIT_S)) * 1e9)
        while not self.is_live():
            if boot_ns() > end_ns:
                why = "the keeper has not given the kernel the deadline of this node's session"
                return Denied(LeaseStatus.UNKNOWN, why, remedy="systemctl status enforcer-keeper")
            await during(("the keeper to renew this node's session", None), asyncio.sleep(0.05))
        return None
