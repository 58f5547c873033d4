# SPDX-License-Identifier: GPL-2.0-or-later
"""Brings the hold up to date when a private disk becomes a shared one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from enforcer.daemon.devices.devices import Devices


class EndedClaimWatch:
    """Refreshes the hold when a private disk becomes shared.

    The next round withdraws the claim. From then on, a boot after a crash must not start the disk's stack.
    """

    def __init__(self, devices: Devices, refresh: Callable[[], Awaitable[None]]) -> None:
        self._devices, self._refresh = devices, refresh
        self._private, self._named = self._snapshot()

    async def on_round_end(self, _leases: object) -> None:
        private, named = self._private, self._named
        self._private, self._named = self._snapshot()
        if private - self._private or self._named - named:
            await self._refresh()

    def _snapshot(self) -> tuple[frozenset[str], frozenset[str]]:
        claims = self._devices.other_nodes.claims
        return claims.private if claims else frozenset(), frozenset(self._devices.content_names)
