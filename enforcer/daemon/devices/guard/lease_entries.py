# SPDX-License-Identifier: GPL-2.0-or-later
"""Carries changes of leases into the guard table, and finds the devices whose uses keep a lease."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.classifier import Classifier
from enforcer.daemon.devices.guard.grips import Grip, most_specific
from enforcer.daemon.devices.guard.guard_table import GuardTable
from enforcer.daemon.devices.peers.other_nodes import OtherNodes
from enforcer.daemon.devices.pool_members import PoolMember
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.disks.volumes import CHANGE, METADATA, around, inside, is_change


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

    def set_grips(
        self, held: Mapping[ResourceId, Grip | None], others: Mapping[str, Collection[ResourceId]] | None = None
    ) -> None:
        """Write every entry that these changes concern. Raises KernelError: it is done next time.

        ``held``: by this node; None for what it holds no more. ``others``: LUN -> what other nodes hold of it.
        """
        self._unwritten |= self._table.learn(held, others or {})
        for resource in tuple(self._unwritten):
            for dev in self._catalogue.meeting(resource):
                known = self._catalogue.known[dev]
                if (
                    known.device.former
                    and self._other_nodes.names.also_taken(known.own, self._table.grips) != known.also
                ):
                    self._classifier.judge_anew(dev)
                else:
                    self._classifier.write(known)
            self._unwritten.discard(resource)

    def put_member(self, member: PoolMember) -> None:
        """Let md and ZFS open a device under the leases of its pools, if it is leased. Raises KernelError."""
        if self._table.pools.is_leased(member.device):
            self._table.pools.put(member)
            self._write_again(member.device)

    def drop_member(self, device: Device) -> None:
        """Keep md and ZFS from a device again. Raises KernelError."""
        self._table.pools.drop(device)
        self._write_again(device)

    def _write_again(self, device: Device) -> None:
        self._unwritten.update(device.resources)
        self.set_grips({})

    def set_double(self, double: Mapping[ResourceId, str]) -> None:
        """Let nothing new begin on resources that are in use on two nodes. Each comes with a sentence."""
        for lun in self._table.learn_double(double):
            for dev in self._catalogue.numbers_on(lun):
                self._classifier.write(self._catalogue.known[dev])

    def counted_for(self, resource: ResourceId) -> list[DevNum]:
        """Devices whose uses keep the lease of ``resource``."""
        grips = self._table.grips
        if is_change(resource) and resource in grips:  # one command took all of them, and has some of the disks open
            # A later grant may have given the metadata a new token while that command still runs.
            of_disk = grips.get(inside(around(around(resource)), METADATA)) if resource.path[-1] == CHANGE else None
            token = (of_disk or grips[resource]).token
            same = [r for r in self._table.metadata if grips[r].token in (token, grips[resource].token)]
            same = same or [r for r in self._table.metadata if grips[r].token > token]
            return [dev for r in same for dev in self._catalogue.numbers_of(around(r))]
        return [
            dev
            for dev in self._catalogue.numbers_inside(resource)
            if any(most_specific(grips, r) == resource for r in self._catalogue.known[dev].device.resources)
        ]
