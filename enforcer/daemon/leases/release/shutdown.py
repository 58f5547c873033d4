# SPDX-License-Identifier: GPL-2.0-or-later
"""Releases the unused leases when the daemon stops, and waits a limited time for that.

At a shutdown the filesystems were unmounted a moment ago, and the next user of the LUN is another node. A lease that
stays behind would be stranded, and a planned poweroff would need an administrator. Leases in use are not waited for: a
daemon that is restarted under live mounts must be gone at once.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.long_waits import wait_while
from enforcer.daemon.leases.leases import Leases
from enforcer.model.disks.pools import is_pool, pools_in
from enforcer.model.disks.resource import ResourceId

log = logging.getLogger(__name__)
TIMEOUT_S = 9.0  # the scan for uses that nobody counted runs every 5 s; the unit grants 30 s
_EXTENSION_S = 4.0  # after that, for as long as a lease goes within this time
_MAX_S = 18.0  # a trial and the threads may take 9 s more
POLL_S = 0.1


async def release_at_shutdown(
    leases: Leases,
    devices: Devices,
    find_uses: Callable[[], Awaitable[None]],
    find_pools: Callable[[], Awaitable[None]] | None = None,
) -> list[ResourceId]:
    """Release all unused leases, and return the resources that are still held. Raises nothing.

    ``find_uses`` scans /proc again, and ``find_pools`` scans md and ZFS.
    """

    async def release() -> None:
        if find_pools is not None:
            await find_pools()
        await leases.releaser.release_unused()

    async def release_all() -> None:
        await release()
        if _unused(leases, devices, counted=True):
            await find_uses()
        while _unused(leases, devices):
            await asyncio.sleep(POLL_S)
            await release()

    loop = asyncio.get_running_loop()
    began_s = loop.time()
    count = len(leases.held())
    end_s = began_s

    def keep_waiting() -> bool:
        nonlocal count, end_s
        if len(leases.held()) < count:
            count = len(leases.held())
            end_s = min(loop.time() + _EXTENSION_S, began_s + _MAX_S)
        return loop.time() < end_s

    try:
        await wait_while(release_all(), TIMEOUT_S, keep_waiting)
    except TimeoutError:
        names = ", ".join(str(resource) for resource in _unused(leases, devices))
        log.error("not released within %.0f s, and so stranded once this node is off: %s", loop.time() - began_s, names)
    except Exception:
        log.exception("cannot release the leases at shutdown; they are kept")
    return [lease.resource for lease, _ in leases.held()]


def _unused(leases: Leases, devices: Devices, *, counted: bool = False) -> list[ResourceId]:
    """List the held resources that are not in use.

    ``counted``: go only by the kernel's counts, whatever was found in /proc before.
    """
    found = []
    held = [lease for lease, _ in leases.held()]
    with_members = {pool.resource for x in held if not is_pool(x.resource.lun) for pool in pools_in(x.facts)}
    for lease in held:
        if lease.resource in with_members or devices.table.pools.is_for_running_pool(lease):
            continue
        below = devices.entries.devices_keeping(lease.resource)
        known = [devices.known[dev].device for dev in below if dev in devices.known]
        if not any(leases.uses.is_busy(dev) for dev in below) and (counted or not any(d.in_use for d in known)):
            found.append(lease.resource)
    return found
