# SPDX-License-Identifier: GPL-2.0-or-later
"""Builds the parts that take, keep and release the leases of disks."""

from __future__ import annotations

from collections.abc import Callable

from enforcer.daemon.checks.caches import CacheInvalidator
from enforcer.daemon.checks.marks import MarkChecker
from enforcer.daemon.checks.partitions import PartitionTables
from enforcer.daemon.checks.paths import PathChecks
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.grant.acquirer import LeaseAcquirer
from enforcer.daemon.leases.grant.disk_checks import DiskChecks
from enforcer.daemon.leases.grant.grant_checks import GrantChecks
from enforcer.daemon.leases.grant.sharing import SharingChecks
from enforcer.daemon.leases.grant.terms_binding import TermsBinding
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.ledger import LeaseLedger, LedgerListener
from enforcer.daemon.leases.lun_locks import LunLocks
from enforcer.daemon.leases.release.idle_luns import IdleLuns
from enforcer.daemon.leases.release.kept_leases import KeptLeases
from enforcer.daemon.leases.release.releaser import LeaseReleaser
from enforcer.daemon.leases.store_comparison import StoreComparison
from enforcer.daemon.leases.waivers import Waivers
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.usage.counts import UseCounts
from enforcer.daemon.usage.idle_check import IdleCheck
from enforcer.daemon.usage.readers import Readers
from enforcer.daemon.usage.scans import UsageScanner
from enforcer.model.disks.resource import ResourceId
from enforcer.storage.disk_access import DiskAccess
from enforcer.util.clock import boot_ns


def make_leases(
    client: LeaseClient,
    devices: Devices,
    uses: UseCounts,
    disks: DiskAccess,
    reservations: Reservations,
    listener: LedgerListener,
    *,
    partitions: PartitionTables,
    paths: PathChecks,
    binding: TermsBinding,
    checks: GrantChecks,
    fences_itself: Callable[[], bool],
    is_stopped: Callable[[ResourceId], bool],
) -> Leases:
    """Build the leases with their parts. Each part uses only those that are built before it.

    ``is_stopped(resource)``: it has uses that were stopped, because their lease was taken over.
    """
    ledger = LeaseLedger(client.store, devices, reservations, LunLocks(lambda: boot_ns()), listener, is_stopped)
    readers = Readers(devices.catalogue, uses, disks)
    sharing = SharingChecks(ledger.held, devices.entries, uses, readers)
    kept = KeptLeases(ledger.held)
    waivers = Waivers(ledger, client.session, disks)
    invalidator = CacheInvalidator(devices, uses, partitions, disks)
    mark_checker = MarkChecker(client.store, devices, uses, client.me.node, disks)
    idle_check = IdleCheck(devices, uses, disks)
    scans = UsageScanner(devices.uses.older, uses, devices.uses.describe_use)
    releaser = LeaseReleaser(ledger, uses, partitions, idle_check, mark_checker.clean_releases)
    comparison = StoreComparison(client, ledger, mark_checker, invalidator)
    idle_luns = IdleLuns(ledger, paths, idle_check, mark_checker, invalidator, checks)
    disk_checks = DiskChecks(ledger, paths, mark_checker, invalidator, scans)
    acquirer = LeaseAcquirer(
        client,
        ledger,
        releaser,
        sharing=sharing,
        readers=readers,
        waivers=waivers,
        mark_checker=mark_checker,
        disk_checks=disk_checks,
        binding=binding,
        checks=checks,
        fences_itself=fences_itself,
    )
    return Leases(
        client.store,
        devices,
        ledger,
        uses=uses,
        acquirer=acquirer,
        releaser=releaser,
        comparison=comparison,
        readers=readers,
        kept=kept,
        waivers=waivers,
        paths=paths,
        partitions=partitions,
        mark_checker=mark_checker,
        idle_luns=idle_luns,
        idle_check=idle_check,
        scans=scans,
        disk_checks=disk_checks,
        is_stopped=is_stopped,
    )
