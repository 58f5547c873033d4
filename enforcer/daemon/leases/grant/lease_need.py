# SPDX-License-Identifier: GPL-2.0-or-later
"""The description of a needed lease, as ``acquirer.py`` takes it for one device."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from enforcer.daemon.leases.grant.sharing import LeaseTerms
from enforcer.model.disks.pools import Pool
from enforcer.model.disks.resource import Device, DevNum, ResourceId


@dataclass(frozen=True, slots=True)
class LeaseNeed:
    """A device that needs its lease, with the terms and the purpose."""

    device: Device
    request: int | None  # number of the request that will use it; None if it is in use already
    facts: Mapping[str, str]  # for people
    terms: LeaseTerms
    vouched: bool  # the cluster manager has seen to it that no other node uses it
    others: tuple[DevNum, ...] = ()  # further devices that the same use opens
    pools: frozenset[Pool] = frozenset()  # whose leases it needs too
    only_adds_pools: bool = False  # nobody asks: the device is leased and in use, and only its pools are new
    takes_over: bool = True  # False: its caller only inspects, so a holder that is gone keeps its lease
    new: tuple[ResourceId, ...] = ()  # see GrantChecks.new_resources

    @property
    def resources(self) -> frozenset[ResourceId]:
        return frozenset((*self.device.resources, *(pool.resource for pool in self.pools)))

    @property
    def in_use(self) -> bool:
        return self.request is None
