# SPDX-License-Identifier: GPL-2.0-or-later
"""Compares the takeover that a lease promises with those that this node's settings provide for."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.reservations.configured import is_configured
from enforcer.daemon.reservations.hidden_paths import Unreservable
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.reservations.lun_ports import LunPorts
from enforcer.daemon.reservations.membership import Membership
from enforcer.model.deadlines import SECOND_NS
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.findings import finding, rank_findings
from enforcer.model.lease import Guarantee, Lease
from enforcer.model.obstacles import Obstacle, ObstacleCause
from enforcer.model.reservations.roster import boot_of
from enforcer.settings import Settings
from enforcer.storage.disk_access import DiskAccess
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

EVERY_NS = 600 * SECOND_NS  # between two checks of a disk that has no obstacle
_UNFIT_NS = 2 * SECOND_NS  # so that the next check asks again
_RESTART = "enforcer drain && systemctl restart enforcer-keeper enforcerd"


class TakeoverCheck:
    """Checks that this node could take a lease over.

    It asks the storage only for its reservation and its abilities. ``accept()`` returns that key of the settings.
    """

    def __init__(
        self,
        settings: Settings,
        accept: Callable[[], Sequence[str]],
        devices: Devices,
        disks: DiskAccess,
        reserved: ReservedLuns,
        reservations: Reservations,
    ) -> None:
        self._settings, self._accept = settings, accept
        self._devices, self._disks = devices, disks
        self._reserved, self._reservations = reserved, reservations
        self._node = reservations.me.node
        self._answers: dict[tuple[object, ...], tuple[str, int]] = {}  # of the storage, and until when each counts

    def forget_old(self) -> None:
        """Drop the storage's expired answers; call it before each series of checks.

        Within one, hundreds of volumes on a LUN share an answer.
        """
        self._answers = {key: answer for key, answer in self._answers.items() if boot_ns() < answer[1]}

    async def obstacle(self, lease: Lease) -> Obstacle | None:
        """Return why the disk would stay leased after its holder's death, despite the settings."""
        if lease.mode is not Mode.EX or not self._is_enforced(lease.resource):
            return None
        found = (
            await self._check_reserved(lease)
            if lease.guarantee is Guarantee.RESERVATION
            else self._check_unreserved(lease)
        )
        return found and Obstacle.for_lease(lease, *found)

    def _is_enforced(self, resource: ResourceId) -> bool:
        devices = self._devices
        guards = (
            devices.known[x.dev].guarding
            for whole in resource.with_ancestors()
            for x in devices.catalogue.with_resource(whole)
        )
        return any(each.guarded for each in guards) and not devices.catalogue.is_audited(resource.lun)

    def _is_named(self, lease: Lease) -> bool:
        return self._reservations.is_enabled and is_configured(self._devices, self._reserved, lease.resource.lun)

    async def _check_reserved(self, lease: Lease) -> tuple[ObstacleCause, str, str] | None:
        node, holder = self._node, lease.holder.node
        if not self._is_named(lease):
            reason = f"{holder} has reserved it, but reservation in [lost] on {node} does not name it"
            return ObstacleCause.EVICTION, reason, f"add it there; then, when it suits you, on {node}: {_RESTART}"
        lun, shared = lease.resource.lun, bool(lease.resource.path)
        key = lun, shared, *(each.dev for each in self._devices.catalogue.non_volumes_on(lun))
        if key not in self._answers:
            reason = await self._eviction_problem(lun, shared)
            self._answers[key] = reason, boot_ns() + _UNFIT_NS if reason else (boot_ns() // EVERY_NS + 1) * EVERY_NS
        reason = self._answers[key][0]
        remedy = f"correct that on {node}; to check it there: enforcer doctor"
        return (ObstacleCause.EVICTION, f"{node} could not evict {holder}: {reason}", remedy) if reason else None

    async def _eviction_problem(self, lun: str, shared: bool) -> str:
        """Return why this node could not evict on a LUN, or "".

        It uses a membership of its own, so that nothing here changes what a request finds.
        """
        reservations, ports = self._reservations, LunPorts(lun, self._devices.catalogue, self._disks)
        member = Membership(ports, reservations.rosters, boot_of(reservations.me), self._reserved, lambda: False)
        try:
            reason = await reservations.fitness.reason_unfit(
                member, ports.reservation_type(shared=shared), volatile=self._reserved.volatile
            )
        except EnforcerError as error:
            return str(error)
        return reason or (Unreservable.HIDDEN_PATHS if member.hidden_paths.found else "")

    def _check_unreserved(self, lease: Lease) -> tuple[ObstacleCause, str, str] | None:
        node, holder = self._node, lease.holder.node
        lost, agents = self._settings.lost, self._settings.fencing.nodes
        if lease.guarantee is not Guarantee.NONE:
            return None
        again = f"then, when it suits you, unmount it there, and run: {_RESTART}"
        if self._is_named(lease):
            reason = f"{node} counts on a reservation, but the lease of {holder} has none"
            remedy = f"see enforcer status on {holder}, or add it to reservation in [lost] on {holder}; {again}"
            return ObstacleCause.RESERVATION, reason, remedy
        if lost.cut_s or lost.watchdog:
            reason = f"{node} counts on self-fencing, but the lease of {holder} promises none"
            remedy = f"correct cut, watchdog or hypervisor_pauses in [lost] on {holder}; {again}"
            return ObstacleCause.SELF_FENCING, reason, remedy
        if (
            agents
            and holder not in agents
            and not rank_findings([finding("peer-without-agent", holder)], self._accept())[0].accepted
        ):
            remedy = f"add a table for {holder} below [fencing] on {node}, then there: systemctl restart enforcerd"
            return ObstacleCause.AGENT, f"{node} has no fence agent for {holder}", remedy
        return None
