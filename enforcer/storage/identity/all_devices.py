# SPDX-License-Identifier: GPL-2.0-or-later
"""All block devices of this machine, for programs that must work without a daemon."""

from __future__ import annotations

from pathlib import Path

from enforcer.model.disks.resource import Device
from enforcer.settings import Settings, StoreKind
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.identity import content_names
from enforcer.storage.identity.given_names import make_name_resolver
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.identity.system import system_devices
from enforcer.storage.sysfs import Unreadable


def all_devices(root: Path, settings: Settings) -> tuple[Device, ...]:
    """List all block devices, under the same names that the daemon gives them."""
    node = settings.node.name
    paths = settings.paths
    keep = [paths.state_dir, paths.run_dir, paths.log_dir, settings.store.device]
    names = make_name_resolver(settings.disks.names, DiskAccess(root=root), node)
    identities = Identities(root, node=node, given=names, volumes=None, memory=None)
    if settings.store.kind is not StoreKind.SQLITE:
        identities.names.by_content = content_names.read(paths.state_dir)
    try:
        identities.system = system_devices(identities, [path for path in keep if path]).reasons
        identities.read_all_names()
        return identities.resolve_all()
    except (Unreadable, OSError):
        return ()  # a container without /sys
