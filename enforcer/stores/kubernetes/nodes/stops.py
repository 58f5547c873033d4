# SPDX-License-Identifier: GPL-2.0-or-later
"""Stops all grants of a store that went back in time, and ends the stop.

Every method raises StoreUnavailable.
"""

from __future__ import annotations

import logging
import os

from enforcer.stores.kubernetes.connection.api import KubernetesApi
from enforcer.stores.kubernetes.objects import ObjectClient
from enforcer.stores.kubernetes.records import StoreState
from enforcer.util.errors import REBUILD

log = logging.getLogger(__name__)
NAME = "store"


class StoreStops:
    """Reads and writes the one StoreState."""

    def __init__(self, api: KubernetesApi) -> None:
        self._objects = ObjectClient(api, "StoreState", "name")

    async def read(self) -> StoreState:
        return StoreState.read(await self._objects.get(NAME))

    async def stop(self, why: str) -> None:
        """Stop the store, unless it is stopped."""
        while not StoreState.read(stored := await self._objects.ensure(NAME)).stopped:
            if await self._objects.swap(stored, stored.spec | {"stop": os.urandom(8).hex(), "stopped": why}):
                log.critical("%s: all grants are stopped until somebody runs %s", why, REBUILD)
                return

    async def resume(self, stop: str, base: int) -> None:
        """End this stop, if it still is the last one. Tokens lie above ``base`` from now on."""
        while (state := StoreState.read(stored := await self._objects.ensure(NAME))).stop == stop and state.stopped:
            await self._objects.swap(stored, {"stop": stop, "base": base})
