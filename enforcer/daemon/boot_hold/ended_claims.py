# SPDX-License-Identifier: GPL-2.0-or-later
"""Brings the hold up to date when a private disk becomes a shared one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from enforcer.daemon.devices.devices import Devices


class EndedClaims:
    """The next round withdraws the claim. From then on, a boot after a crash must not start the disk's stack."""

    def __init__(self, devices: Devices, look: Callable[[], Awaitable[None]]) -> None:
        self._devices, self._look = devices, look
        self._private, self._named = self._now()

    async def round_has_ended(self, _leases: object) -> None:
        private, named = self._private, self._named
        self._private, self._named = self._now()
        if private - self._private or self._named - named:
            await self._look()

    def _now(self) -> tuple[frozenset[str], frozenset[str]]:
        claims = self._devices.other_nodes.claims
        return claims.private if claims else frozenset(), frozenset(self._devices.content_names)
