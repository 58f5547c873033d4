# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the leases of disks."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from enforcer.cluster._offers import offered
from enforcer.cluster.view import ClusterView
from enforcer.daemon import lock
from enforcer.daemon.backends import is_multi_attached
from enforcer.daemon.core import Base, Core
from enforcer.daemon.feature import Feature
from enforcer.daemon.leasing._disk_leases import DiskLeases
from enforcer.daemon.leasing._spared_luns import review
from enforcer.daemon.leasing.lease_news import LeaseNews
from enforcer.daemon.leasing.lease_notes import LeaseNotes
from enforcer.daemon.leasing.lease_records import LeaseRecords
from enforcer.daemon.leasing.raw_users import RawUsers
from enforcer.daemon.leasing.takeovers import Takeovers
from enforcer.daemon.leasing.use_stopper import UseStopper
from enforcer.daemon.own_session import OwnSession
from enforcer.daemon.reporting import status
from enforcer.daemon.reporting.news import to_all
from enforcer.kernel.tables import Tables
from enforcer.model.deadlines import ROUND_S
from enforcer.model.guarantee import Ready
from enforcer.model.lease import HOST, Guarantee
from enforcer.model.places import LEASE_NOTES
from enforcer.settings import StoreKind, _terms
from enforcer.settings.sections import Change
from enforcer.workflow.disks.devices import Devices
from enforcer.workflow.disks.path_checks import PathChecks
from enforcer.workflow.disks.shutdowns import shut_down_mounts
from enforcer.workflow.disks.use_counts import Uses
from enforcer.workflow.leasing._binding import Binding
from enforcer.workflow.leasing._grant_checks import GrantChecks, RefusalListener
from enforcer.workflow.leasing._mirrors import other_members
from enforcer.workflow.leasing._peer_uses import PeerUses
from enforcer.workflow.leasing._remembered_cluster import RememberedCluster
from enforcer.workflow.leasing.kept_leases import LeftoverMounts
from enforcer.workflow.leasing.lease_client import LeaseClient
from enforcer.workflow.leasing.leases import Leases
from enforcer.workflow.leasing.promises import Promises
from enforcer.workflow.leasing.uncounted_uses import UncountedUses
from enforcer.workflow.leasing.unleased_writers import UnleasedWriters
from enforcer.workflow.reservations._bystanders import Bystanders
from enforcer.workflow.reservations._comparison import Comparison
from enforcer.workflow.reservations.lease_reservations import Reservations
from enforcer.workflow.reservations.watch import Watch


@dataclass(frozen=True, kw_only=True)
class Leasing(Feature):
    core: Core
    promises: Promises
    news: LeaseNews
    stopper: UseStopper
    writers: UnleasedWriters | None = None
    peer_uses: PeerUses | None = None


def wire(
    base: Base,
    tables: Tables,
    devices: Devices,
    view: ClusterView,
    change: Callable[[], Change | None] = lambda: None,
    hear_refusal: RefusalListener | None = None,
    disk_leases: DiskLeases | None = None,
) -> Leasing:
    """Make this node's leases, which complete the core. ``change()``: of the cluster, if the settings ask for one."""
    store, me, disks, notice = base.store, base.me, base.disks, base.recorder.notice
    session = OwnSession(base.settings, tables)
    uses = Uses(tables, disks)
    peer_uses = PeerUses(store, me, devices)
    bystanders = Bystanders(peer_uses, notice)
    reservations = Reservations(
        devices, store, me, disks, base.reserved, uses.writing, notice=notice, bystanders=bystanders
    )
    uncounted = UncountedUses(devices, uses, disks)
    promises = Promises(
        devices,
        base.run_dir,
        store=base.store_state,
        root=disks.root,
        reserved=reservations.promised,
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
    news = LeaseNews(base.news)
    writers = UnleasedWriters(devices, uncounted, disks)
    binding = Binding(_terms.free_marker(base.run_dir, base.settings.store), base.store_state, session.facts)
    disk_leases = disk_leases or DiskLeases()
    tell = to_all(promises.tell, binding.hear, news.hear, LeaseRecords(notice).hear, writers.hear, disk_leases.hear)
    raw_users = RawUsers(devices, disks, base.run_dir, uses.writers, notice, base.start.cut)
    shut_down = base.start.shut_down or partial(shut_down_mounts, disks.root)
    deadlines = base.settings.store.deadlines()
    stopper = UseStopper(devices, uses, disks, raw_users, shut_down, notice)
    takeovers = Takeovers(
        client,
        base.store_state,
        devices,
        LeaseNotes(base.run_dir / LEASE_NOTES, me.boot_id),
        stopper,
        notice,
        is_evicted=reservations.deposed,
        eviction_s=deadlines.renew_s + ROUND_S,
    )
    tell = tell if alone else to_all(tell, takeovers.hear)
    paths = PathChecks(devices, disks, notice, killed=lock.killed(base.run_dir))
    checks = GrantChecks(peer_uses, RememberedCluster(store, me, change), uses, base.store_state, hear_refusal)

    def fences_itself() -> bool:
        return offered(base.run_dir, Ready("")).guarantee is not Guarantee.NONE

    leases = Leases(
        client,
        devices,
        uses,
        disks,
        reservations,
        tell,
        paths=paths,
        binding=binding,
        checks=checks,
        fences_itself=fences_itself,
        is_stopped=takeovers.is_stopped,
    )
    comparison = Comparison(reservations, devices, store, base.reserved, deadlines, notice)
    watch = Watch(
        reservations,
        lambda: (lease for lease, _ in leases.held()),
        notice,
        disks.root,
        evicted=leases.waivers.end,
        stop_others=raw_users.stop,
        shut_down=shut_down,
        hear_rosters=comparison.hear,
    )
    leftovers = LeftoverMounts(leases.kept, devices, uses, disks, base.run_dir / "mounted-on-host")
    return Leasing(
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
        news=news,
        stopper=stopper,
        writers=writers,
        peer_uses=peer_uses,
        status=(
            partial(status.of_leases, leases),
            partial(status.of_reservations, reservations, watch, bystanders),
            comparison.status,
            partial(status.of_takeover, leases, promises, reservations),
            session.status,
            lambda: peer_uses.status(leases.held()),
        ),
        findings=(takeovers.findings,),
        on_look=(lambda _: takeovers.hear_round(leases.last_grants),),
        on_kernel_event=(leftovers.hear,),
        on_leases=(binding.after_round, partial(review, bystanders, reservations, leases)),
        early_loops=() if alone else (takeovers.run,),
        loops=(
            leases.run,
            promises.run,
            partial(news.run, client.session.live),
            partial(watch.run, deadlines.renew_s),
            leftovers.run,
        ),
    )
