# SPDX-License-Identifier: GPL-2.0-or-later
"""Find the md arrays and ZFS pools on this node's disks, for ``policy generate``.

They need not run here.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING

from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import Device

if TYPE_CHECKING:
    from enforcer.storage.disk_access import DiskAccess

_READ_TIMEOUT_S = 5.0
_KINDS = (PoolKind.MD, PoolKind.ZFS)


def find_pools(
    devices: Iterable[Device], disks: DiskAccess, on_read_error: Callable[[Device, OSError], None]
) -> dict[Pool, list[Device]]:
    """Read the labels of these devices. Only an imported pool reveals its spares and cache disks."""
    from enforcer.storage import mounts
    from enforcer.storage.pools.labels import read_label
    from enforcer.storage.timed_calls import TimedCalls

    in_time = TimedCalls(_READ_TIMEOUT_S)
    found: dict[Pool, list[Device]] = {}
    auxiliary = {}
    for device in devices:
        try:
            labels = [in_time.call(device.dev, partial(read_label, disks, device.dev, kind)) for kind in _KINDS]
        except FileNotFoundError:
            continue  # it has gone
        except OSError as error:
            on_read_error(device, error)
            continue
        for pool in sorted(pool for label in labels for pool in label.pools):
            found.setdefault(pool, []).append(device)
        if any(label.auxiliary for label in labels):
            auxiliary[device.dev] = device
    with contextlib.suppress(OSError, ValueError):  # then each of them gets a rule of its own
        for name in in_time.call(PoolKind.ZFS, disks.zfs.configs) if auxiliary else ():
            config = in_time.call(PoolKind.ZFS, partial(disks.zfs.full_config, name))
            numbers = (dev for path in config.auxiliary for dev in mounts.device_at(disks.root, path))
            if config.pool in found:
                found[config.pool] += [auxiliary[dev] for dev in numbers if dev in auxiliary]
    return found
