# SPDX-License-Identifier: GPL-2.0-or-later
"""Find what the holder of a lease has mounted on it, if the store has a board of mounts."""

from __future__ import annotations

import asyncio
import contextlib

from enforcer.model.lease import Lease
from enforcer.model.mounted import GuardedMount
from enforcer.stores.mount_board import MountBoard
from enforcer.util.errors import EnforcerError

_BOARD_S = 5.0


class HolderMounts:
    """Reads the board at the first query after :meth:`invalidate`. A failed read keeps the old data."""

    def __init__(self, board: MountBoard | None) -> None:
        self._board = board
        self._is_read = False
        self._mounts: dict[tuple[str, str], list[GuardedMount]] = {}  # by boot and resource

    def invalidate(self) -> None:
        self._is_read = False

    async def mounts_of(self, lease: Lease) -> list[GuardedMount]:
        if self._board is not None and not self._is_read:
            self._is_read = True
            with contextlib.suppress(EnforcerError, TimeoutError):
                async with asyncio.timeout(_BOARD_S):
                    nodes = await self._board.read_mounts()
                self._mounts = {}
                for node in nodes.values():
                    for mount in node.mounts:
                        for resource in mount.resources:
                            self._mounts.setdefault((node.boot_id, resource), []).append(mount)
        return self._mounts.get((lease.holder.boot_id, str(lease.resource)), [])
