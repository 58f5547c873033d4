# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the resources whose start would be refused for a reason that the rehearsal cannot see. No I/O.

The view is not asked for what the kernel opens by itself, and the CIB does not name the members of an array or pool.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from enforcer.cluster.pacemaker.pacemaker_configuration import ManagedResource


@dataclass(frozen=True, slots=True)
class StartObstacle:
    """A reason for which a resource would not start.

    ``devices`` are the paths that the resource names.
    """

    resource: str
    devices: tuple[str, ...]
    sentence: str
    remedy: str
    of_the_store: bool = False  # another store ends it, whichever disks it is about


def find_obstacles(resources: Sequence[ManagedResource], *, lease_store: bool) -> Iterator[StartObstacle]:
    """Yield the obstacles of these resources. ``lease_store``: the store is one for several nodes."""
    for each in resources:
        prefix = f"Pacemaker's resource {each.id} ({each.agent}) would not start"
        if each.is_pool and each.cloned:
            message = f"{prefix} on a second node: nodes cannot share the lease of an array or pool"
            yield StartObstacle(each.id, each.devices, message, 'give its disks a rule with mode = "off"')
        elif each.is_pool and not lease_store:
            message = f"{prefix}: the CIB does not name all its disks, and the store sqlite refuses the others"
            yield StartObstacle(each.id, each.devices, message, "use etcd or sanlock as the store", of_the_store=True)
        for path in each.devices if each.kernel_opens else ():
            is_leased = any(other.creates(path) and not other.moves_by_volume for other in resources)
            if path.startswith("/dev/") and not is_leased:
                message = f"{prefix}: the kernel opens {path} by itself, and cannot wait for a lease"
                remedy = 'export a volume of a group that LVM-activate moves, or give the disk a rule with mode = "off"'
                yield StartObstacle(each.id, (path,), message, remedy)
