# SPDX-License-Identifier: GPL-2.0-or-later
"""Builds a node's leases from the real parts, without the daemon around them."""

from __future__ import annotations

from enforcer.daemon.checks.paths import PathChecks
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.grant.binding import Binding
from enforcer.daemon.leases.grant.grant_checks import GrantChecks
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.ledger import Tell
from enforcer.daemon.leases.remembered_cluster import RememberedCluster
from enforcer.daemon.leases.store_state import StoreState
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.usage.counts import Uses
from enforcer.daemon.wiring.lease_parts import make_leases
from enforcer.storage.disk_access import DiskAccess


def ignore(*_: object) -> None:
    """Stand in for a listener that the test does not need."""


async def ignore_async(*_: object) -> None:
    """Stand in for an asynchronous listener that the test does not need."""


def lab_leases(
    client: LeaseClient,
    devices: Devices,
    uses: Uses,
    disks: DiskAccess,
    reservations: Reservations,
    tell: Tell = ignore,
    *,
    paths: PathChecks | None = None,
) -> Leases:
    """Build the leases of a node that does not fence itself, and whose settings ask for no other cluster."""
    store, me, state = client.store, client.me, StoreState()
    cluster = RememberedCluster(store, me, lambda: None)
    return make_leases(
        client,
        devices,
        uses,
        disks,
        reservations,
        tell,
        paths=paths or PathChecks(devices, disks, ignore),
        binding=Binding(disks.root / "no-leases", state, lambda: None),
        checks=GrantChecks(PeerUses(store, me, devices), cluster, uses, state, ignore_async),
        fences_itself=lambda: False,
        is_stopped=lambda _: False,
    )
