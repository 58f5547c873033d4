# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the leases of disks."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from enforcer.cluster.view import ClusterView
from enforcer.daemon.base import lock
from enforcer.daemon.checks.partitions import PartitionTables
from enforcer.daemon.checks.paths import PathChecks
from enforcer.daemon.config.backends import is_multi_attached
from enforcer.daemon.config.own_session import OwnSession
from enforcer.daemon.control.events import fan_out
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.shutdowns import shut_down_mounts
from enforcer.daemon.leases.disk_leases import DiskLeaseSignal
from enforcer.daemon.leases.grant.grant_checks import GrantChecks, RefusalListener
from enforcer.daemon.leases.grant.mirrors import other_members
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.daemon.leases.grant.terms_binding import TermsBinding
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.lease_events import LeaseEvents
from enforcer.daemon.leases.lease_records import LeaseRecords
from enforcer.daemon.leases.promises import Promises
from enforcer.daemon.leases.raw_users import RawUseStopper
from enforcer.daemon.leases.release.kept_leases import LeftoverMounts
from enforcer.daemon.leases.remembered_cluster import RememberedCluster
from enforcer.daemon.leases.spared_luns import review_spared_luns
from enforcer.daemon.leases.unleased_writers import UnleasedWriters
from enforcer.daemon.reservations.bystanders import Bystanders
from enforcer.daemon.reservations.comparison import KeyComparison
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.reservations.watch import ReservationWatch
from enforcer.daemon.status import sections
from enforcer.daemon.takeovers.lease_notes import LeaseNotes
from enforcer.daemon.takeovers.takeovers import TakeoverWatch
from enforcer.daemon.takeovers.use_stopper import UseStopper
from enforcer.daemon.usage.counts import UseCounts
from enforcer.daemon.usage.uncounted_uses import UncountedUses
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature
from enforcer.daemon.wiring.lease_parts import make_leases
from enforcer.kernel.tables import Tables
from enforcer.model.deadlines import ROUND_S
from enforcer.model.default_paths import LEASE_NOTES
from enforcer.model.guarantee import CutReadiness
from enforcer.model.lease import HOST, Guarantee
from enforcer.node.guarantee_offer import current_offer
from enforcer.settings import StoreKind, terms
from enforcer.settings.sections import ClusterChange


@dataclass(frozen=True, kw_only=True)
class LeasingFeature(Feature):
    core: Core
    promises: Promises
    events: LeaseEvents
    stopper: UseStopper
    writers: UnleasedWriters
    peer_uses: PeerUses


def wire(
    base: Base,
    tables: Tables,
    devices: Devices,
    partitions: PartitionTables,
    view: ClusterView,
    change: Callable[[], ClusterChange | None],
    on_refusal: RefusalListener,
    disk_leases: DiskLeaseSignal,
) -> LeasingFeature:
    """Create this node's leases, which complete the core.

    ``change()`` returns the change of the cluster, if the settings ask for one.
    """
    store, me, disks, notice = base.store, base.me, base.disks, base.recorder.notice
    session = OwnSession(base.settings, tables)
    uses = UseCounts(tables, disks)
    peer_uses = PeerUses(store, me, devices.other_nodes)
    bystanders = Bystanders(peer_uses, notice)
    reservations = Reservations(
        devices, store, me, disks, base.reserved, uses.writer_counts, notice=notice, bystanders=bystanders
    )
    uncounted = UncountedUses(devices, uses, disks)
    promises = Promises(
        devices.catalogue,
        base.run_dir,
        store=base.store_health,
        root=disks.root,
        reserved=reservations.can_promise,
        used=uncounted.may_be_written,
        members=partial(other_members, devices, disks.root),
    )
    host = os.uname().nodename
    alone = base.settings.store.kind is StoreKind.SQLITE
    client = LeaseClient(
        store,
        me,
        session.deadline_ns,
        facts={HOST: host} if host != me.node else None,
        multi_attached=partial(is_multi_attached, devices, base.policy) if alone else None,
    )
    events = LeaseEvents(base.event_publisher)
    writers = UnleasedWriters(devices, uncounted, disks)
    binding = TermsBinding(terms.no_lease_marker(base.run_dir, base.settings.store), base.store_health, session.facts)
    notify = fan_out(
        promises.publish,
        binding.on_leases_changed,
        events.on_leases_changed,
        LeaseRecords(notice).on_leases_changed,
        writers.on_leases_changed,
        disk_leases.on_leases_changed,
    )
    raw_users = RawUseStopper(devices.catalogue, disks, base.run_dir, uses.writers, notice, base.start.cut)
    shut_down = base.start.shut_down or partial(shut_down_mounts, disks.root)
    deadlines = base.settings.store.deadlines()
    stopper = UseStopper(devices, uses, disks, raw_users, shut_down, notice)
    takeovers = TakeoverWatch(
        client,
        base.store_health,
        devices,
        LeaseNotes(base.run_dir / LEASE_NOTES, me.boot_id),
        stopper,
        notice,
        is_evicted=reservations.is_deposed,
        eviction_s=deadlines.renew_s + ROUND_S,
    )
    notify = notify if alone else fan_out(notify, takeovers.on_leases_changed)
    paths = PathChecks(devices, disks, notice, killed=lock.killed(base.run_dir))
    checks = GrantChecks(peer_uses, RememberedCluster(store, me, change), uses, base.store_health, on_refusal)

    def fences_itself() -> bool:
        return current_offer(base.run_dir, CutReadiness("")).guarantee is not Guarantee.NONE

    leases = make_leases(
        client,
        devices,
        uses,
        disks,
        reservations,
        notify,
        partitions=partitions,
        paths=paths,
        binding=binding,
        checks=checks,
        fences_itself=fences_itself,
        is_stopped=takeovers.is_stopped,
    )
    comparison = KeyComparison(reservations, devices, store, base.reserved, deadlines, notice)
    watch = ReservationWatch(
        reservations,
        lambda: (lease for lease, _ in leases.held()),
        notice,
        disks.root,
        on_evicted=leases.waivers.end,
        stop_others=raw_users.stop,
        shut_down=shut_down,
        on_rosters=comparison.on_rosters,
    )
    leftovers = LeftoverMounts(leases.kept, devices, uses, disks, base.run_dir / "mounted-on-host")
    return LeasingFeature(
        core=Core(
            tables=tables,
            devices=devices,
            view=view,
            client=client,
            leases=leases,
            session=session,
            uncounted=uncounted,
            reservations=reservations,
        ),
        promises=promises,
        events=events,
        stopper=stopper,
        writers=writers,
        peer_uses=peer_uses,
        status=(
            partial(sections.leases_section, leases),
            partial(sections.reservations_section, reservations, watch, bystanders),
            comparison.status,
            partial(sections.takeover_section, base.settings, leases, promises, reservations),
            session.status,
            lambda: peer_uses.status(leases.held()),
        ),
        findings=(takeovers.findings,),
        on_store_read=(lambda _: takeovers.on_round(leases.last_grants),),
        on_kernel_event=(leftovers.on_event,),
        on_leases=(binding.after_round, partial(review_spared_luns, bystanders, reservations, leases)),
        early_loops=() if alone else (takeovers.run,),
        loops=(
            leases.releaser.run,
            promises.run,
            partial(events.run, client.session.is_live),
            partial(watch.run, deadlines.renew_s),
            leftovers.run,
        ),
    )
