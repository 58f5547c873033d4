# SPDX-License-Identifier: GPL-2.0-or-later
"""Opens the lease store at the start. Without room in the state directory the daemon starts all the same.

A daemon that gave up would leave the node without a gate. This one refuses guarded devices until there is room.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

from enforcer.daemon.base.tasks import Tasks
from enforcer.daemon.leases.store_state import StoreState
from enforcer.linux.files import room
from enforcer.stores.interface import LeaseStore
from enforcer.util.errors import StoreUnavailable

log = logging.getLogger(__name__)


async def open_store(store: LeaseStore, state: StoreState, state_dir: Path, tasks: Tasks) -> None:
    """Open it now, or once there is room. Raises StoreUnavailable for any other trouble."""
    try:
        await store.open()
    except StoreUnavailable as error:
        lack = await asyncio.to_thread(room.lack_at, state_dir)
        if lack is None:
            raise
        log.error("guarded devices are refused until there is room: %s", lack)
        state.trouble = str(error)
        tasks.start(_open_later(store, state_dir, tasks))


async def _open_later(store: LeaseStore, state_dir: Path, tasks: Tasks) -> None:
    while await asyncio.to_thread(room.lack_at, state_dir):  # noqa: ASYNC110, no event tells of room
        await asyncio.sleep(room.AGAIN_S)
    try:
        await store.open()
    except StoreUnavailable as error:
        tasks.fail(str(error))
