# SPDX-License-Identifier: GPL-2.0-or-later
"""The parts that all features stand on. Only ``assembly.py`` and this folder see these bundles."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from enforcer.audit.journal import Journal
from enforcer.cluster.own_manager_name import OwnManagerName
from enforcer.cluster.view import ClusterView
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.config.backends import GuaranteeSource, make_store
from enforcer.daemon.config.own_session import OwnSession
from enforcer.daemon.config.reload import DaemonConfiguration
from enforcer.daemon.control.events import EventPublisher
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.devices.shutdowns import ShutDown
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.reporting.recorder import AuditRecorder, open_recorder
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.usage.uncounted_uses import UncountedUses
from enforcer.kernel.tables import Tables
from enforcer.linux.files import atomic_file, disk_space
from enforcer.model.disks.resource import Device
from enforcer.model.intent import Intent, Verdict
from enforcer.model.lease import Holder
from enforcer.node.identity import holder, node_name
from enforcer.node.machine import Machine
from enforcer.settings import Settings
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.lvm.maps import VolumeMaps
from enforcer.storage.uevents import UeventSocket
from enforcer.stores.interface import LeaseStore
from enforcer.util.clock import boot_ns


@dataclass(frozen=True, slots=True)
class StartOptions:
    """Options for starting the daemon.

    With ``pinned`` the gate outlives it, and with ``audit_only`` nothing is refused.
    """

    settings: Settings
    pinned: bool = True
    audit_only: bool = False
    root: Path = Path("/")  # where /dev, /proc and /sys are
    # For tests. None stands for that of this machine.
    disks: DiskAccess | None = None
    journal: Journal | None = None
    uevents: UeventSocket | None = None
    shut_down: ShutDown | None = None  # of filesystems, after an eviction or a takeover
    cut: Callable[[str, Device], None] | None = None  # of one way to a LUN, or of a logical volume
    reconfigure_multipathd: Callable[[], Awaitable[bool]] | None = None
    policy_given: bool = False  # the command line has replaced the policy_dirs of the file


@dataclass(frozen=True, slots=True, kw_only=True)
class Base:
    """The parts that are there before the gate."""

    start: StartOptions
    settings: Settings
    began_ns: int  # boot clock
    machine: Machine
    me: Holder
    policy: CurrentPolicy
    store: LeaseStore
    store_health: StoreHealth
    own_manager_name: OwnManagerName
    recorder: AuditRecorder
    event_publisher: EventPublisher
    disks: DiskAccess
    reserved: ReservedLuns
    volume_maps: VolumeMaps

    @property
    def run_dir(self) -> Path:
        return Path(self.settings.paths.run_dir)

    @property
    def seen_file(self) -> Path:
        """The file that keeps which LUNs the other nodes see."""
        return Path(self.settings.paths.state_dir) / "seen.json"


@dataclass(frozen=True, slots=True, kw_only=True)
class Core:
    """The gate's tables, the devices, the cluster manager and this node's leases."""

    tables: Tables
    devices: Devices
    view: ClusterView
    client: LeaseClient
    leases: Leases
    session: OwnSession
    uncounted: UncountedUses
    reservations: Reservations


@contextmanager
def open_base(
    start: StartOptions,
    configuration: DaemonConfiguration,
    guarantees: GuaranteeSource,
    on_verdict: Callable[[Intent, Verdict], None],
) -> Iterator[Base]:
    """Create the base, and keep its audit log open.

    The store is not open yet. ``on_verdict`` is called with every verdict.
    """
    settings, paths = start.settings, start.settings.paths
    machine = Machine(holder(node_name(settings.node.name), Path(paths.run_dir)), Path(paths.state_dir), start.root)
    me = machine.holder
    store = make_store(settings, me, configuration.access, guarantees)
    for directory, mode in ((paths.run_dir, 0o755), (paths.state_dir, 0o750), (paths.log_dir, 0o750)):
        try:
            Path(directory).mkdir(parents=True, exist_ok=True, mode=mode)
        except OSError as error:
            if not disk_space.find_space_error(
                error
            ):  # the gate works without state and log, and their writers report it
                raise
    atomic_file.remove_stale_drafts(Path(paths.state_dir))
    machine.record_boot()  # before this boot has any lease
    with open_recorder(settings, me, pinned=start.pinned, on_verdict=on_verdict, journal=start.journal) as recorder:
        disks = start.disks or DiskAccess(start.root / "dev", root=start.root)
        named = settings.lost.reservation if settings.store.renews else ()
        reserved = ReservedLuns(
            named,
            Path(paths.run_dir),
            me.boot_id,
            volatile=settings.lost.reservation_volatile,
            state_dir=Path(paths.state_dir),
            eviction=settings.lost.reservation_eviction,
        )
        whole = settings.lvm.whole_groups if settings.store.knows_extents else ("*",)
        store_health = StoreHealth()
        yield Base(
            start=start,
            settings=settings,
            began_ns=boot_ns(),
            machine=machine,
            me=me,
            policy=CurrentPolicy(configuration.first_policy),
            store=store,
            store_health=store_health,
            own_manager_name=OwnManagerName(Path(paths.run_dir), me.boot_id, store_health.request_round),
            recorder=recorder,
            event_publisher=EventPublisher(me.node),
            disks=disks,
            reserved=reserved,
            volume_maps=VolumeMaps(disks, whole, reserved.is_configured),
        )
