# SPDX-License-Identifier: GPL-2.0-or-later
"""The last thing that a daemon does: give back what nobody uses any more, and wait for that, but not for ever.

At a shutdown the filesystems were unmounted a moment ago, and whoever comes next to the LUN is another node: a lease
that stays behind would be stranded, and a planned poweroff would need a person. What is in use is not waited for: a
daemon that is restarted under live mounts must be gone at once.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.long_waits import patiently
from enforcer.daemon.leases.leases import Leases
from enforcer.model.disks.pools import is_pool, pools_in
from enforcer.model.disks.resource import ResourceId

log = logging.getLogger(__name__)
END_S = 9.0  # a use that nobody counted is looked for every 5 s; the unit grants 30 s
_MORE_S = 4.0  # after that, for as long as a lease goes within this time
_MOST_S = 18.0  # a trial and the threads may take 9 s more
POLL_S = 0.1


async def give_back(
    leases: Leases,
    devices: Devices,
    find_uses: Callable[[], Awaitable[None]],
    find_pools: Callable[[], Awaitable[None]] | None = None,
) -> list[ResourceId]:
    """What is still held in the end, for one reason or another. Raises nothing.

    ``find_uses`` looks at /proc anew, and ``find_pools`` at md and ZFS.
    """

    async def release() -> None:
        if find_pools is not None:
            await find_pools()
        await leases.releases.release_unused()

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

    def goes_on() -> bool:
        nonlocal count, end_s
        if len(leases.held()) < count:
            count = len(leases.held())
            end_s = min(loop.time() + _MORE_S, began_s + _MOST_S)
        return loop.time() < end_s

    try:
        await patiently(release_all(), END_S, goes_on)
    except TimeoutError:
        names = ", ".join(str(resource) for resource in _unused(leases, devices))
        log.error("not released within %.0f s, and so stranded once this node is off: %s", loop.time() - began_s, names)
    except Exception:
        log.exception("cannot release the leases at shutdown; they are kept")
    return [lease.resource for lease, _ in leases.held()]


def _unused(leases: Leases, devices: Devices, *, counted: bool = False) -> list[ResourceId]:
    """Held, and not in use; ``counted``: as the kernel counts, whatever was found in /proc before."""
    found = []
    held = [lease for lease, _ in leases.held()]
    with_members = {pool.resource for x in held if not is_pool(x.resource.lun) for pool in pools_in(x.facts)}
    for lease in held:
        if lease.resource in with_members or devices.table.pools.runs_on(lease):
            continue
        below = devices.entries.counted_for(lease.resource)
        known = [devices.known[dev].device for dev in below if dev in devices.known]
        if not any(leases.uses.busy(dev) for dev in below) and (counted or not any(d.in_use for d in known)):
            found.append(lease.resource)
    return found
