# SPDX-License-Identifier: GPL-2.0-or-later
"""A node of a made-up fleet: the daemon's own rounds, and the keeper's session, against a real store.

It has no kernel and no disks, and no processes of its own, so a thousand of them fit into one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from enforcer.cluster.view import NoCluster
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.leases.conflicts import ConflictTracker
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.leases.unleased_writers import UnleasedWriters
from enforcer.daemon.reconcile.covered_uses import CoveredUses
from enforcer.daemon.reconcile.reconcile import Reconciler
from enforcer.daemon.requests.stages.manager_stage import ManagerStage
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.usage.counts import UseCounts
from enforcer.daemon.usage.uncounted_uses import UncountedUses
from enforcer.daemon.wiring.devices import make_devices
from enforcer.model.disks.disk_facts import PublishedFacts
from enforcer.model.disks.resource import ResourceId, UseKind
from enforcer.model.guarantee import FencingTiers
from enforcer.model.lease import Claim, Granted, Holder, NodeRecord
from enforcer.policy.rules import Defaults, Match, Policy, Rule, RuleMode
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.identity.system import SystemDevices
from enforcer.stores.etcd.session import EtcdSession
from enforcer.stores.etcd.store import EtcdStore
from enforcer.stores.kubernetes.session import KubernetesSession
from enforcer.stores.kubernetes.store import KubernetesStore
from tools.rig.disks import Disks
from tools.rig.leases import ignore, lab_leases, no_bystanders, no_outdated_stacks
from tools.rig.rounds import RoundParts
from tools.rig.stores import make_etcd_store
from tools.rig.tables import DictTables
from tools.scaling.traffic import CountingClient

TTL_S = 600  # one process plays all nodes, and is not back in time for a session of 30 s
WITHIN_S = 30.0
ALL = Rule("san", frozenset(UseKind) - {UseKind.UMOUNT}, match=Match(device=("wwn-*",)))


@dataclass(frozen=True, slots=True)
class Site:
    """Where the nodes are."""

    endpoints: tuple[str, ...]
    cluster: str
    root: Path  # what every node sees of its disks (tools/rig/many_luns.py)


class Node:
    """A node on any store that has sessions."""

    holder: Holder
    session: EtcdSession | KubernetesSession
    store: EtcdStore | KubernetesStore

    async def take(self, lun: str) -> int:
        """Lease it; the token."""
        claims = frozenset({Claim(ResourceId(lun))})
        granted = await self.store.acquire(claims, {"fstype": "ext4"}, budget_s=WITHIN_S)
        assert isinstance(granted, Granted), granted
        return granted.token

    async def give(self, lun: str, token: int) -> None:
        await self.store.release(frozenset({ResourceId(lun)}), token)

    async def use(self, lun: str) -> None:
        """As a mount and an umount do: every other node learns of both."""
        await self.give(lun, await self.take(lun))


class Member(Node):
    """A node on etcd that lives, and has told which LUNs it sees."""

    def __init__(self, site: Site, name: str) -> None:
        self.holder = Holder(name, name.rjust(36, "0"), name.rjust(32, "0"))
        self.client = CountingClient(site.endpoints, node=name, per_try_s=WITHIN_S)
        self.session = EtcdSession(
            self.client, site.cluster, self.holder, ttl_s=TTL_S, tiers=FencingTiers(), former_names=()
        )
        self.store = make_etcd_store(
            self.client, site.cluster, self.holder, session=lambda: self.session.facts, ttl_s=float(TTL_S)
        )

    async def join(self, luns: frozenset[str]) -> None:
        await self.session.open()
        await self.store.publish(luns, "d" * 64)


class Daemon(NamedTuple):
    """The parts of a node's daemon that are measured."""

    reconciler: Reconciler  # what it does every few seconds
    state: StoreHealth  # what it thinks of the store
    devices: Devices
    leases: Leases


class _NoState:
    """The health report of a daemon that publishes no state."""

    async def state(self, names: PublishedFacts) -> str:
        return ""

    def on_records(self, mine: Sequence[NodeRecord], others: Sequence[NodeRecord]) -> None:
        pass


def daemon_of(member: Node, site: Site, mode: RuleMode = RuleMode.ENFORCE, *, has_state: bool = True) -> Daemon:
    """With all that these parts need. Without a state, it publishes what a daemon of 0.3.0 does."""
    tables, disks = DictTables(), Disks(site.root)
    policy = CurrentPolicy(Policy(rules=(replace(ALL, mode=mode),), defaults=Defaults(), generation=1))
    devices = make_devices(
        tables,
        Identities.of_hardware(site.root, node=member.holder.node),
        policy=policy,
        system=lambda **_: SystemDevices({}),
        deadline=True,
        run_dir=None,
        alone=False,
        outdated=no_outdated_stacks(),
    )
    devices.scanner.initial_scan()
    uses, state = UseCounts(tables, disks), StoreHealth()
    reserved = ReservedLuns((), site.root, member.holder.boot_id)
    reservations = Reservations(
        devices, member.store, member.holder, disks, reserved, uses.counts_of, notice=ignore, bystanders=no_bystanders()
    )
    client = LeaseClient(member.store, member.holder, lambda: None, multi_attached=None)
    leases = lab_leases(client, devices, uses, disks, reservations)
    parts = RoundParts(client, devices, leases, disks, policy)
    uncounted = UncountedUses(devices, uses, disks)
    conflicts = ConflictTracker(
        member.store.conflict_board(), devices.entries, member.holder, lambda *_: None, in_handovers=dict
    )
    covered = CoveredUses(
        devices,
        leases,
        ManagerStage(NoCluster(), leases, lvm_programs=()),
        conflicts,
        lambda *_: None,
        pools=parts.older_pools(state, ignore),
        writers=UnleasedWriters(devices, uncounted, disks),
    )
    neighbours = parts.neighbours(
        lambda: member.session.facts,
        site.root / f"seen-{member.holder.node}.json",
        parts.health_report(lambda: {"enforcing": True, "mode": "enforce"}) if has_state else _NoState(),
        uncovered=lambda: covered.uncovered,
    )
    reconciler = Reconciler(
        devices,
        leases,
        neighbours,
        uncounted,
        covered,
        state,
        on_store_read=(),
        on_leases=(),
        report=parts.store_rebuild().report,
        pause=asyncio.sleep,
    )
    return Daemon(reconciler, state, devices, leases)
