# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the reasons for which no reservation can be promised on a LUN."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.reservations.configured import node_missing_the_name
from enforcer.daemon.reservations.joining import describe_foreign
from enforcer.daemon.reservations.lun_ports import ANSWER_S, LunPorts, describe_error
from enforcer.daemon.reservations.membership import VOLATILE, Membership
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Holder
from enforcer.model.reservations.reservation import ReservationType
from enforcer.model.reservations.roster import Boot, Roster, RosterRole
from enforcer.storage.commands.transient_errors import is_transient
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.multipathd import MultipathdSocket
from enforcer.storage.reservations import initiators
from enforcer.storage.reservations.commands import NvmePort, ReservationPort
from enforcer.stores.refusals import fence_command
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

# Without an answer, the use goes on with no promise for as long as it lasts. A slow moment must not cost that.
_REPORT_TIMEOUT_S = 12.0


class _UnreadReason(str):
    """The reason if the storage has not reported its reservation."""

    __slots__ = ()


def shut_out_by(problem: str, roster: Roster, me: Boot, wanted: Collection[ResourceId]) -> str:
    """Name a node whose reservation would make this node's writes fail, if the storage could not be asked; or "".

    An idle member without a lease could not remove its key. One with a lease only joins, and yields to ours.
    A holder of what is ``wanted`` is left to the store, so that the caller waits for its release. But the store lets
    the writers of a cluster filesystem in side by side.
    """
    for member in roster.members if isinstance(problem, _UnreadReason) else ():
        held = [each.lease for each in roster.leases_of(member.boot)]
        awaited = any(x.mode is not Mode.CW and x.resource.overlaps(resource) for x in held for resource in wanted)
        stays = member.role is RosterRole.WRITER and not awaited
        if member.node != me[0] and (stays or (member.role is RosterRole.IDLE and not held)):
            fence = fence_command(Holder(*member.boot, ""))
            then = "then end the reservation on a node that can read it, and only then try again"
            off = f"once it is off, confirm that, {then}; to confirm: {fence}"
            return f"{member.node} may have reserved it, so writes would fail; repair the storage's paths, or {off}"
    return ""


class ReservationFitness:
    """Checks whether a LUN can be reserved.

    It asks the storage and multipathd, and reads what the other nodes have published.
    """

    def __init__(self, devices: Devices, disks: DiskAccess, multipathd: MultipathdSocket, luns: ReservedLuns) -> None:
        self._luns = luns
        self._devices, self._disks, self._multipathd = devices, disks, multipathd
        self._map_keys: dict[str, str] = {}  # LUN -> multipathd's last answer
        # And after how many changes of devices it was read.
        self._initiators_cache: tuple[int, frozenset[str]] | None = None

    def initiators(self) -> frozenset[str]:
        """All initiators of this node, for the other nodes to compare with theirs."""
        if self._initiators_cache is None or self._initiators_cache[0] != self._devices.catalogue.changes:
            self._initiators_cache = self._devices.catalogue.changes, initiators.of_node(self._disks.root)
        return self._initiators_cache[1]

    async def reason_unfit(self, member: Membership, kind: ReservationType, *, volatile: bool) -> str:
        """Return the first reason against a reservation, or "", and record the member's initiators.

        With ``volatile``, the storage may forget. Raises EnforcerError if a transient error of the storage lasts too
        long. That is no reason to do without a reservation.
        """
        ports = member.ports
        if len(names := sorted({r.lun for path in ports.paths() for r in path.resources})) > 1:
            # releasing the one would end the reservation of the other
            return f"it is leased under {len(names)} names, {' and '.join(names)}"
        report = None
        try:
            report = await ports.report(_REPORT_TIMEOUT_S)
            if reason := describe_foreign(report) or ("" if report.type else self._check_neighbours(ports, kind)):
                return reason
            abilities = await ports.abilities()
            if kind not in abilities.kinds:
                return f"it does not know reservations of the type {kind.name}"
            if not (abilities.can_persist or volatile):
                return VOLATILE
            member.initiators = await self._initiators(ports)
        except OSError as error:
            if is_transient(error):
                hint = "try again; if that lasts, check the ports of the storage array: multipath -ll"
                raise EnforcerError(
                    f"{member.lun} cannot be reserved now: {describe_error(error)}", hint=hint
                ) from None
            return _UnreadReason(describe_error(error)) if report is None else describe_error(error)
        return member.unsupported_reason or self._check_initiators(member) or await self._check_multipathd(ports)

    async def _initiators(self, ports: LunPorts) -> tuple[str, ...]:
        names = [path.name for path in ports.paths()]
        found = await asyncio.to_thread(
            lambda: {x for name in names for x in initiators.of_disk(self._disks.root, name)}
        )
        return tuple(sorted(found)) if found or not ports.nvme else (await ports.send_by_any(_nvme_host_id),)

    def _check_neighbours(self, ports: LunPorts, kind: ReservationType) -> str:
        """Return a reason if another node sees the LUN and would not reserve it, or "".

        A node that does not reserve could never take the LUN from a dead holder, not even after a fencing.

        Older versions reserve bare SCSI disks too, and do not say so.
        """
        for other in (
            self._devices.other_nodes.names.neighbours or () if ports.nvme or kind is not ReservationType.WE else ()
        ):
            if other.active and ports.lun in other.published.luns and not other.published.reserves:
                return f"{other.node} sees it and reserves nothing; upgrade that node, and give it [lost] reservation"
        if older := node_missing_the_name(self._devices, self._luns, ports.lun):
            remedy = f'upgrade that node, or write "{ports.lun}" there on each node'
            return f"{older.node} is too old for this spelling of its name in [lost] reservation; {remedy}"
        return ""

    def _check_initiators(self, member: Membership) -> str:
        mine = member.initiators
        if any(map(initiators.is_zero, mine)):
            return "its NVMe host identifier is zero; give this node one of its own in /etc/nvme/hostid"
        if member.ports.nvme and len(mine) > 1:
            return "its paths have different NVMe host identifiers; connect all with that of /etc/nvme/hostid"
        for other in self._devices.other_nodes.names.neighbours or ():
            if other.active and (same := sorted(other.published.initiators.intersection(mine))):
                file = "/etc/nvme/hostid" if member.ports.nvme else "/etc/iscsi/initiatorname.iscsi"
                both = f"both are {for_terminal(same[0])}"
                return f"the storage cannot tell this node from {other.node}: {both}; give each its own {file}"
        return ""

    async def _check_multipathd(self, ports: LunPorts) -> str:
        """Return a reason if multipathd may have a reservation key for the LUN, or "".

        With a key of its own, multipathd registers paths again, also after this node was preempted.
        """
        for each in ports.maps():
            with contextlib.suppress(OSError):  # it is busy: its last answer stands
                try:
                    answer = await self._multipathd.ask(f"getprkey map {each.name}", ANSWER_S)
                except ConnectionRefusedError:
                    answer = "none"
                if answer != "timeout":
                    self._map_keys[ports.lun] = answer
            if ports.lun not in self._map_keys:
                return "multipathd has not said whether it has a reservation_key for it"
            if self._map_keys[ports.lun].startswith("0x"):
                return "multipathd has a reservation_key for it; remove that from multipath.conf"
        return ""


def _nvme_host_id(port: ReservationPort) -> str:
    """Read the NVMe host identifier from the controller. One on PCIe has none in sysfs."""
    return initiators.of_host(port.namespace.host_identifier() if isinstance(port, NvmePort) else b"")
