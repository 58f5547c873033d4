# SPDX-License-Identifier: GPL-2.0-or-later
"""Shuts down the filesystems of a node that has lost their disks.

ext4 would go on taking writes into its cache, and its programs would not know that they are lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from enforcer.linux.files import fs_shutdown
from enforcer.linux.files.syncfs import syncfs
from enforcer.model.disks.resource import DevNum

#: Shuts the filesystems on some devices down, and reports each that is done.
ShutDown = Callable[[list[DevNum], Callable[[DevNum], None]], None]
_SHUTDOWN_S = 5.0  # a filesystem that hangs must not keep the raw users going


def shut_down_mounts(root: Path, devices: list[DevNum], done: Callable[[DevNum], None]) -> None:
    """Shut down the filesystems on these devices. With ``root`` bound, it is the real ``ShutDown``."""
    by_number = {str(dev): dev for dev in devices}
    for dev, path in fs_shutdown.reachable_mounts(by_number, root):
        with contextlib.suppress(OSError):
            if fs_shutdown.shut_down(dev, path):
                done(by_number[dev])


def sync_mounts(root: Path, devices: list[DevNum]) -> None:
    """Write out the filesystems on these devices. Only sync(2) reaches a btrfs, or one after ``umount -l``."""
    left = set(map(str, devices))
    for dev, path in fs_shutdown.reachable_mounts(tuple(left), root):
        with contextlib.suppress(OSError):
            if dev in left and fs_shutdown.sync(dev, path, syncfs):
                left.remove(dev)
    if left:
        os.sync()


async def shut_down_with_timeout(shut_down: ShutDown, devices: list[DevNum]) -> set[DevNum]:
    """Run ``shut_down`` in a thread, and return the devices that are done within a few seconds."""
    done: set[DevNum] = set()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_SHUTDOWN_S):
            await asyncio.to_thread(shut_down, devices, done.add)
    return set(done)
