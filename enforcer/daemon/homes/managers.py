# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the stacks that Pacemaker, Proxmox's HA or the kubelet manages. These choose the node themselves."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.cluster.view import ClusterView, NoCluster, UseQuery
from enforcer.daemon.homes.stacks import HeldStack
from enforcer.model.disks.resource import DevNum, UseKind
from enforcer.model.lease import Lease
from enforcer.storage.usage.kubelet_mounts import kubelet_mounts

if TYPE_CHECKING:
    from enforcer.cluster.pacemaker.pacemaker_configuration import ManagedResource

PACEMAKER, PROXMOX, KUBELET = "Pacemaker", "Proxmox's HA", "the kubelet"
_STARTERS = {
    PACEMAKER: re.compile(r"pacemaker(_remote)?\.service"),
    PROXMOX: re.compile(r"pve-ha-lrm\.service"),
    KUBELET: re.compile(r"(kubelet|k3s|rke2)(-.*)?\.service|(cri-containerd|crio)-.*\.scope"),
}
_GUEST_VOLUME = re.compile(r"[/_](?:vm|base)-([0-9]+)-")  # PVE::Storage::LVMPlugin and LvmThinPlugin
_HA_RESOURCE = re.compile(r"^(?:vm|ct):\s*([0-9]+)", re.MULTILINE)


class ManagerUndecided(Exception):
    """A manager cannot answer yet. The message says which, and why."""


def starter_of(leases: Iterable[Lease]) -> str:
    """Name the manager whose program has taken one of these leases, or return ""."""
    units = {lease.facts.get("unit", "") for lease in leases}
    return next((name for name, pattern in _STARTERS.items() if any(map(pattern.fullmatch, units))), "")


def ha_guest_volumes(root: Path, volumes: Collection[str]) -> set[str]:
    """Select the volumes of guests that Proxmox's HA manages.

    Do not call it on the event loop. Raises ManagerUndecided.
    """
    guests = {name: found[1] for name in volumes if (found := _GUEST_VOLUME.search(name))}
    try:
        if not guests or not (root / "etc/pve").exists():
            return set()
        (root / "etc/pve/.members").stat()  # it is there while pmxcfs is mounted
        file = root / "etc/pve/ha/resources.cfg"
        managed = _HA_RESOURCE.findall(file.read_text(errors="replace")) if file.exists() else []
    except OSError as error:
        raise ManagerUndecided(f"Proxmox: /etc/pve cannot be read: {error.strerror}") from None
    return {name for name, guest in guests.items() if guest in managed}


class StackManagers:
    """Finds the manager of a stack. ``resources()`` returns Pacemaker's, as the view last read them."""

    def __init__(
        self, view: ClusterView, resources: Callable[[], Sequence[ManagedResource] | None], root: Path
    ) -> None:
        self._view, self._resources, self._root = view, resources, root

    def can_ask(self, manager: str) -> bool:
        """Return True if :meth:`manager_of` knows a manager's configuration.

        Pacemaker may run without being the view.
        """
        return manager != PACEMAKER or not isinstance(self._view, NoCluster)

    async def manager_of(self, stack: HeldStack, array: str) -> str:
        """Name the manager that has a stack, or return "".

        ``array`` is the stack's path if it is an md array. Raises ManagerUndecided.
        """
        if await asyncio.to_thread(ha_guest_volumes, self._root, stack.volumes):
            return PROXMOX
        # An objection names no resource if that is stopped. So the cluster must first be known to object to nothing.
        cluster = await self._view.opinion(UseQuery(None, (), (), UseKind.DM_LOAD))
        use = UseQuery(None, tuple(sorted(stack.resources)), stack.aliases, UseKind.DM_LOAD)
        opinion = cluster if cluster.objects else await self._view.opinion(use)
        if cluster.objects or (opinion.may_pass and not opinion.resource):
            raise ManagerUndecided(f"{PACEMAKER}: {opinion.reason}")
        # The configuration names no members, so the view cannot know an array that is stopped.
        paths = {array, array.replace("/md/", "/md")}
        has_array = any(each.is_pool and not paths.isdisjoint(each.devices) for each in self._resources() or ())
        return PACEMAKER if opinion.objects or opinion.resource or has_array else ""

    def pod_devices(self) -> set[DevNum]:
        """List the devices that a driver has brought for the kubelet. It expects a local volume to be there."""
        try:
            return {each.dev for each in kubelet_mounts(self._root) if "local-volume" not in each.path}
        except OSError:
            return set()
