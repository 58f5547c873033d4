# SPDX-License-Identifier: GPL-2.0-or-later
"""Carries changes of leases into the guard table, and finds the devices whose uses keep a lease."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.classifier import Classifier
from enforcer.daemon.devices.guard.guard_leases import GuardLease, most_specific
from enforcer.daemon.devices.guard.guard_table import GuardTable
from enforcer.daemon.devices.peers.other_nodes import OtherNodes
from enforcer.daemon.devices.pool_members import PoolMember
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.disks.volumes import CHANGE, METADATA, child_resource, is_change, parent_resource


class LeaseEntries:
    """Writes the entries of the devices that a change of leases concerns."""

    def __init__(
        self, catalogue: Catalogue, classifier: Classifier, table: GuardTable, other_nodes: OtherNodes
    ) -> None:
        self._catalogue = catalogue
        self._classifier = classifier
        self._table = table
        self._other_nodes = other_nodes
        self._unwritten: set[ResourceId] = set()  # the entries of all that meets them are out of date

    def set_leases(
        self, held: Mapping[ResourceId, GuardLease | None], others: Mapping[str, Collection[ResourceId]] | None = None
    ) -> None:
        """Write every entry that these changes affect. After a KernelError, the next call does it.

        ``held``: by this node; None for what it holds no more. ``others``: LUN -> what other nodes hold of it.
        """
        self._unwritten |= self._table.update_leases(held, others or {})
        for resource in tuple(self._unwritten):
            for dev in self._catalogue.overlapping(resource):
                known = self._catalogue.known[dev]
                if (
                    known.device.former
                    and self._other_nodes.names.alias_resources(known.own, self._table.leases) != known.alias_resources
                ):
                    self._classifier.reclassify_one(dev)
                else:
                    self._classifier.write(known)
            self._unwritten.discard(resource)

    def put_member(self, member: PoolMember) -> None:
        """Let md and ZFS open a device under the leases of its pools, if it is leased. Raises KernelError."""
        if self._table.pools.is_leased(member.device):
            self._table.pools.put(member)
            self._rewrite(member.device)

    def drop_member(self, device: Device) -> None:
        """Keep md and ZFS from a device again. Raises KernelError."""
        self._table.pools.drop(device)
        self._rewrite(device)

    def _rewrite(self, device: Device) -> None:
        self._unwritten.update(device.resources)
        self.set_leases({})

    def set_double_uses(self, double: Mapping[ResourceId, str]) -> None:
        """Block new uses of resources that are in use on two nodes. Each comes with its reason."""
        for lun in self._table.update_double_uses(double):
            for dev in self._catalogue.numbers_on(lun):
                self._classifier.write(self._catalogue.known[dev])

    def devices_keeping(self, resource: ResourceId) -> list[DevNum]:
        """Return the devices whose uses keep the lease of ``resource``."""
        leases = self._table.leases
        if is_change(resource) and resource in leases:  # one command took all of them, and has some of the disks open
            # A later grant may have given the metadata a new token while that command still runs.
            of_disk = (
                leases.get(child_resource(parent_resource(parent_resource(resource)), METADATA))
                if resource.path[-1] == CHANGE
                else None
            )
            token = (of_disk or leases[resource]).token
            same = [r for r in self._table.metadata if leases[r].token in (token, leases[resource].token)]
            same = same or [r for r in self._table.metadata if leases[r].token > token]
            return [dev for r in same for dev in self._catalogue.numbers_of(parent_resource(r))]
        return [
            dev
            for dev in self._catalogue.numbers_inside(resource)
            if any(most_specific(leases, r) == resource for r in self._catalogue.known[dev].device.resources)
        ]
