# SPDX-License-Identifier: GPL-2.0-or-later
"""Create the backends that the settings name: lease store, boards and cluster view.

Nothing here waits: an unreachable store denies later, and does not keep the daemon from starting. Only what the
settings name is imported, and all of that before the daemon is ready, because the disk with the code may hang later.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from enforcer.cluster.view import ClusterView, NoCluster
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.volume_groups import active_groups, group_of
from enforcer.daemon.leases.promises import Promises
from enforcer.daemon.requests.stages.manager_stage import locate
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.lease import SELF_FENCING, Guarantee, Holder
from enforcer.model.lease_names import is_name
from enforcer.node.former_names import former_names
from enforcer.node.identity import node_name, read_session
from enforcer.node.keeper_state import running_ttl_s
from enforcer.settings import Settings, StoreKind, ViewKind, membership
from enforcer.storage.disk_access import DiskAccess
from enforcer.stores.conflict_board import ConflictBoard, HasConflictBoard, LocalConflictBoard
from enforcer.stores.interface import LeaseStore
from enforcer.stores.mount_board import HasMountBoard, MountBoard

if TYPE_CHECKING:
    from enforcer.cluster.pacemaker.pacemaker_configuration import ManagedResource
    from enforcer.stores.etcd.connection.access import EtcdAccess
    from enforcer.stores.kubernetes.connection.api import KubernetesApi

log = logging.getLogger(__name__)
NamedLeaseGuarantee = Callable[[ResourceId], Guarantee]


def make_access(settings: Settings) -> EtcdAccess | KubernetesApi | None:
    """Create the client for etcd or Kubernetes, which a reload may change. None for other stores."""
    if membership.obstacle(settings):
        return None
    if settings.store.kind is StoreKind.KUBERNETES:
        from enforcer.stores.kubernetes.connection.api import KubernetesApi

        return KubernetesApi(settings.store)
    if settings.store.kind is not StoreKind.ETCD:
        return None
    from enforcer.stores.etcd.connection.access import EtcdAccess

    return EtcdAccess(settings.store, node_name(settings.node.name))


class GuaranteeSource:
    """Supplies the guarantee of each new lease to a store, which is created before the promises."""

    def __init__(self, sources: Callable[[], tuple[Promises, NamedLeaseGuarantee]] | None) -> None:
        """Store the callback that supplies the promises.

        ``sources()`` is called at each grant. It returns the promises, and what the lease of a name may promise.
        """
        self._sources = sources

    def guarantee_for(self, resources: frozenset[ResourceId]) -> Guarantee:
        """Return what a lease of these resources may promise. Without sources it promises nothing."""
        if self._sources is None:
            return Guarantee.NONE
        promises, of_name = self._sources()
        resources = frozenset(r for r in resources if not is_pool(r.lun))  # a pool promises what its members do
        for resource in resources:
            if is_name(resource.lun):  # names are leased one by one
                return of_name(resource) if len(resources) == 1 else Guarantee.NONE
        return promises.guarantee(resources)

    def arm(self, resources: Collection[ResourceId], promised: Guarantee) -> Guarantee:
        """See Promises.arm."""
        return self._sources()[0].arm(resources, promised) if self._sources and promised in SELF_FENCING else promised


def make_store(
    settings: Settings, me: Holder, access: EtcdAccess | KubernetesApi | None, guarantees: GuaranteeSource
) -> LeaseStore:
    """Create the store without opening it. ``guarantees`` are for etcd and sanlock."""
    store, state_dir = settings.store, Path(settings.paths.state_dir)
    run_dir = Path(settings.paths.run_dir)
    if settings.change and settings.change.obstacle:
        from enforcer.stores.no_store import NoStore

        return NoStore(store.kind.value, str(settings.change), settings.change.remedy)
    if store.kind is StoreKind.KUBERNETES:
        from enforcer.stores.kubernetes.store import KubernetesStore

        return KubernetesStore(
            cast("KubernetesApi", access), me, store.deadlines(), run_dir, lambda: read_session(run_dir)[0]
        )
    if access is not None:
        from enforcer.stores.etcd.store import EtcdStore
        from enforcer.stores.etcd.verifying_client import VerifyingClient

        return EtcdStore(
            VerifyingClient(cast("EtcdAccess", access), state_dir, store.cluster, me.node, grants=True),
            store.cluster,
            me,
            session=lambda: read_session(run_dir)[0],
            ttl_s=max(store.ttl_s, running_ttl_s(run_dir)),  # a rebuild must outwait a session from before a change
            guarantee=guarantees.guarantee_for,
            preempts=False,
            arm=guarantees.arm,
        )
    if store.kind is StoreKind.EXTERNAL:
        from enforcer.stores.external.store import ExternalStore

        names = former_names(run_dir)
        return ExternalStore(
            me,
            store.cluster,
            state_dir,
            command=store.command,
            path=store.socket,
            schema=store.schema,
            former_names=names,
        )
    if store.kind is StoreKind.SANLOCK:
        from enforcer.stores.sanlock.client import LockSpace
        from enforcer.stores.sanlock.store import SanlockStore

        space = LockSpace(store.cluster, store.device, store.host_id, int(store.io_timeout_s))
        return SanlockStore(
            me, space, state_dir, guarantee=guarantees.guarantee_for, former_names=former_names(run_dir)
        )
    from enforcer.stores.sqlite import SqliteStore

    return SqliteStore(me, Path(store.path or state_dir / "leases.sqlite"))


def make_board(store: LeaseStore) -> ConflictBoard:
    """Return the board on which uses on two nodes are published."""
    return store.conflict_board() if isinstance(store, HasConflictBoard) else LocalConflictBoard()


def make_mount_board(store: LeaseStore) -> MountBoard | None:
    """Return the board on which nodes publish their mounts, or None if the store has none."""
    return store.mount_board() if isinstance(store, HasMountBoard) else None


def make_view(
    settings: Settings,
    resolve: Callable[[DevNum], Device],
    notice: Callable[[str, str, Mapping[str, object]], None],
    disks: DiskAccess | None,
    configured: Callable[[Sequence[ManagedResource]], None],
    named: Callable[[str, str], None],
) -> ClusterView:
    """Create the view of the cluster manager.

    ``resolve`` returns the current state of a device, and ``notice`` reports changes of the quorum. After each read,
    ``configured`` gets the manager's resources, and ``named`` its names for the node and the cluster.
    """
    if settings.cluster.view is ViewKind.NONE:
        return NoCluster()
    from enforcer.cluster.pacemaker.pacemaker import PacemakerView

    def changed(quorate: bool) -> None:
        message = f"the cluster has {'a' if quorate else 'no'} quorum"
        log.warning("%s", message)
        notice("quorum", message, {"quorate": quorate})

    disks = disks or DiskAccess()
    return PacemakerView(
        partial(locate, resolve=resolve),
        lease_store=settings.store.kind is not StoreKind.SQLITE,
        changed=changed,
        group_of=partial(group_of, disks),
        active_groups=partial(active_groups, disks.root),
        power_agents=settings.cluster.power_agents,
        configured=configured,
        named=named,
    )


def is_multi_attached(devices: Devices, policy: CurrentPolicy, lun: str) -> bool:
    """Return True if the hardware or a rule says that other nodes see this LUN.

    It is for the single-node store. A named lease always counts as shared.
    """
    if is_name(lun):
        return True
    for kind in devices.catalogue.guard_profiles(lun):
        rule = policy.now.rule(kind.rule) if kind.rule else None
        stated = rule.multi_attached if rule is not None else None
        if stated or (stated is None and kind.attached_by != "local"):
            return True
    return False
