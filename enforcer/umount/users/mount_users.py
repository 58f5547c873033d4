# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the services that use mounted filesystems now."""

from __future__ import annotations

import os
from collections.abc import Container, Iterable, Sequence
from pathlib import Path

from enforcer.model.disks.resource import DevNum
from enforcer.umount.users.namespaces import read_all
from enforcer.umount.users.owners import Owner, OwnerKind
from enforcer.umount.users.processes import ProcessScanner, ScanTarget
from enforcer.umount.users.subject import NamespaceMounts
from enforcer.umount.users.use_report import by_owner, pids_of


def owners_by_target(targets: Container[str], proc: Path) -> dict[str, list[Owner]]:
    """List the users of each of these mount points that is mounted. Raises OSError.

    All mount points of one filesystem have the same users.
    """
    pids = pids_of(proc)
    mounts = NamespaceMounts(read_all(proc, pids))
    ids: dict[DevNum, set[bytes]] = {}
    for mount in mounts.all:
        ids.setdefault(mount.dev, set()).add(str(mount.id).encode())
    known = frozenset[bytes]().union(*ids.values())

    def among(devices: Sequence[DevNum], pids: Iterable[int]) -> dict[DevNum, list[Owner]]:
        """Find the owners of each filesystem by bisection.

        A scan does not show which filesystem a process uses, so each half is scanned among the users of both.
        """
        wanted = ScanTarget(frozenset(each for dev in devices for each in ids[dev]), known, frozenset(devices))
        using = ProcessScanner(wanted, proc).scan(pids).using
        if len(devices) == 1 or not using:
            return {dev: [use.owner for use in by_owner(using)] for dev in devices}
        users, half = [process.pid for process in using], len(devices) // 2
        return among(devices[:half], users) | among(devices[half:], users)

    mounted = {x: mount.dev for mount in mounts.own if (x := os.fsdecode(mount.target)) in targets}
    owners = among(sorted({*mounted.values()}), pids) if mounted else {}
    return {target: owners[dev] for target, dev in mounted.items()}


def starters(owner: Owner) -> tuple[str, ...]:
    """Name the services that may start an owner at boot."""
    return {
        OwnerKind.UNIT: (owner.name,) if owner.name.endswith(".service") else (),
        OwnerKind.CONTAINER: ("docker.service", "podman-restart.service", "lxc.service", "pve-guests.service"),
        OwnerKind.VIRTUAL_MACHINE: ("libvirtd.service", "virtqemud.service", "pve-guests.service"),
    }.get(owner.kind, ())
