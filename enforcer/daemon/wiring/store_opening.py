# SPDX-License-Identifier: GPL-2.0-or-later
"""Open the lease store at the start, even if the state directory has no space.

A daemon that gave up would leave the node without a gate. This one refuses guarded devices until there is space.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

from enforcer.daemon.base.tasks import DaemonTasks
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.linux.files import disk_space
from enforcer.stores.interface import LeaseStore
from enforcer.util.errors import StoreUnavailable

log = logging.getLogger(__name__)


async def open_store(store: LeaseStore, state: StoreHealth, state_dir: Path, tasks: DaemonTasks) -> None:
    """Open the store now, or once there is space. Raises StoreUnavailable for any other error."""
    try:
        await store.open()
    except StoreUnavailable as error:
        lack = await asyncio.to_thread(disk_space.probe_space, state_dir)
        if lack is None:
            raise
        log.error("guarded devices are refused until there is room: %s", lack)
        state.error = str(error)
        tasks.start(_open_later(store, state_dir, tasks))


async def _open_later(store: LeaseStore, state_dir: Path, tasks: DaemonTasks) -> None:
    while await asyncio.to_thread(disk_space.probe_space, state_dir):  # noqa: ASYNC110, no event reports free space
        await asyncio.sleep(disk_space.RETRY_S)
    try:
        await store.open()
    except StoreUnavailable as error:
        tasks.fail(str(error))
