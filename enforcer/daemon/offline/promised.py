# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the disks and commands whose leases promise self-fencing, and their uses. It needs no daemon."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from enforcer.daemon.offline.lun_keys import LunKeys
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Device, ResourceId
from enforcer.model.disks.volumes import WISHES
from enforcer.node.named_lease_file import read_named
from enforcer.node.run_files import read_promises, read_resets
from enforcer.settings import Settings
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.identity.all_devices import all_devices
from enforcer.storage.usage.process_scans import SharedProcessScan


class PromisedLeases(NamedTuple):
    disks: Sequence[str]
    uses: Sequence[str]  # clauses; an uncertain use counts too


def scan(chosen: Settings, disks: DiskAccess) -> PromisedLeases:
    """Find the promised disks and their uses.

    Raises OSError, ValueError.
    """
    run_dir = Path(chosen.paths.run_dir)
    names = {*read_resets(run_dir), *(name for promise in read_promises(run_dir) for name in promise.resources)}
    promised = sorted(x for x in map(ResourceId.parse, names) if not is_pool(x.lun) and x.lun != WISHES)
    within: dict[ResourceId, list[Device]] = {}
    for device in all_devices(disks.root, chosen) if promised else ():
        for whole in {whole for resource in device.resources for whole in resource.with_ancestors()}:
            within.setdefault(whole, []).append(device)
    commands = (x for x in read_named(run_dir) if x.promised and Path(x.group).exists())
    uses = [f"a command runs under the lease {each.name}" for each in commands]
    processes = SharedProcessScan(disks.scan_uses)
    for resource in promised:
        if devices := within.get(resource) or within.get(ResourceId(resource.lun)):
            uses.append(LunKeys(resource.lun, devices, disks, Path(chosen.paths.bpffs)).use(processes))
        else:
            uses.append(f"{resource} is not found, and may be in use")
    return PromisedLeases([*map(str, promised)], [*dict.fromkeys(filter(None, uses))])
