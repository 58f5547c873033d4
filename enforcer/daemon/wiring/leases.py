# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the leases of disks."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from enforcer.cluster.view import ClusterView
from enforcer.daemon.base import lock
from enforcer.daemon.checks.paths import PathChecks
from enforcer.daemon.config.backends import is_multi_attached
from enforcer.daemon.config.own_session import OwnSession
from enforcer.daemon.control.events import to_all
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.shutdowns import shut_down_mounts
from enforcer.daemon.leases.disk_leases import DiskLeases
from enforcer.daemon.leases.grant.binding import Binding
from enforcer.daemon.leases.grant.grant_checks import GrantChecks, RefusalListener
from enforcer.daemon.leases.grant.mirrors import other_members
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.lease_news import LeaseNews
from enforcer.daemon.leases.lease_records import LeaseRecords
from enforcer.daemon.leases.promises import Promises
from enforcer.daemon.leases.raw_users import RawUsers
from enforcer.daemon.leases.release.kept_leases import LeftoverMounts
from enforcer.daemon.leases.remembered_cluster import RememberedCluster
from enforcer.daemon.leases.spared_luns import review
from enforcer.daemon.leases.unleased_writers import UnleasedWriters
from enforcer.daemon.reservations.bystanders import Bystanders
from enforcer.daemon.reservations.comparison import Comparison
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.reservations.watch import Watch
from enforcer.daemon.status import sections
from enforcer.daemon.takeovers.lease_notes import LeaseNotes
from enforcer.daemon.takeovers.takeovers import Takeovers
from enforcer.daemon.takeovers.use_stopper import UseStopper
from enforcer.daemon.usage.counts import Uses
from enforcer.daemon.usage.uncounted_uses import UncountedUses
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature
from enforcer.daemon.wiring.lease_parts import make_leases
from enforcer.kernel.tables import Tables
from enforcer.model.deadlines import ROUND_S
from enforcer.model.guarantee import Ready
from enforcer.model.lease import HOST, Guarantee
from enforcer.model.places import LEASE_NOTES
from enforcer.node.guarantee_offer import offered
from enforcer.settings import StoreKind, terms
from enforcer.settings.sections import Change


@dataclass(frozen=True, kw_only=True)
class Leasing(Feature):
    core: Core
    promises: Promises
    news: LeaseNews
    stopper: UseStopper
    writers: UnleasedWriters
    peer_uses: PeerUses


def wire(
    base: Base,
    tables: Tables,
    devices: Devices,
    view: ClusterView,
    change: Callable[[], Change | None],
    hear_refusal: RefusalListener,
    disk_leases: DiskLeases,
) -> Leasing:
    """Make this node's leases, which complete the core. ``change()``: of the cluster, if the settings ask for one."""
    store, me, disks, notice = base.store, base.me, base.disks, base.recorder.notice
    session = OwnSession(base.settings, tables)
    uses = Uses(tables, disks)
    peer_uses = PeerUses(store, me, devices.other_nodes)
    bystanders = Bystanders(peer_uses, notice)
    reservations = Reservations(
        devices, store, me, disks, base.reserved, uses.writing, notice=notice, bystanders=bystanders
    )
    uncounted = UncountedUses(devices, uses, disks)
    promises = Promises(
        devices.catalogue,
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
    binding = Binding(terms.free_marker(base.run_dir, base.settings.store), base.store_state, session.facts)
    tell = to_all(promises.tell, binding.hear, news.hear, LeaseRecords(notice).hear, writers.hear, disk_leases.hear)
    raw_users = RawUsers(devices.catalogue, disks, base.run_dir, uses.writers, notice, base.start.cut)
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

    leases = make_leases(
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
            partial(sections.of_leases, leases),
            partial(sections.of_reservations, reservations, watch, bystanders),
            comparison.status,
            partial(sections.of_takeover, leases, promises, reservations),
            session.status,
            lambda: peer_uses.status(leases.held()),
        ),
        findings=(takeovers.findings,),
        on_look=(lambda _: takeovers.hear_round(leases.last_grants),),
        on_kernel_event=(leftovers.hear,),
        on_leases=(binding.after_round, partial(review, bystanders, reservations, leases)),
        early_loops=() if alone else (takeovers.run,),
        loops=(
            leases.releases.run,
            promises.run,
            partial(news.run, client.session.live),
            partial(watch.run, deadlines.renew_s),
            leftovers.run,
        ),
    )
