# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage for the host's own reservation tools, such as sg_persist under fence_scsi.

They open a disk for writing, and only send it commands. A cluster fences with them, just when another node holds the
lease or the store is away. So they need neither. The exception is a reservation of ours: it may be all that holds back
the writes of another boot.
"""

from __future__ import annotations

import asyncio
import errno
import re
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.requests import callers
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.kernel import abi
from enforcer.model.disks.resource import Device, DevNum, UseKind
from enforcer.model.intent import Source, Verdict
from enforcer.model.lease import Holder
from enforcer.model.request_clock import own_timeouts, step
from enforcer.model.steps import STORE
from enforcer.policy.lun_masks import lun_names
from enforcer.storage.commands.transient_errors import retry_until_ready
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.guests import qemu
from enforcer.storage.reservations import commands, keys
from enforcer.stores.rosters import HasRosters
from enforcer.util.errors import EnforcerError

HOLDER = WaitPolicy(3.0, max_threads=2, step="the reservation of {}")
# sg_persist(8) and mpathpersist(8) change nothing without --out or a batch file. Both take options in short forms.
_READ_BY_DEFAULT = ("sg_persist", "mpathpersist")
_CHANGES = re.compile(r"--(o|ou|out|b.*)|-(?!-).*[of].*", re.DOTALL)


def only_reads(line: Sequence[str], program: str) -> bool:
    """Return True if a command line of this program surely changes no reservation."""
    known = program.rpartition("/")[2] in _READ_BY_DEFAULT
    return known and bool(line) and not any(map(_CHANGES.fullmatch, line[1:]))


class ReservationToolStage:
    """Judges the opens of reservation tools. ``programs`` are trusted to write no data through them."""

    def __init__(self, programs: Sequence[str], client: LeaseClient, reserved: ReservedLuns, disks: DiskAccess) -> None:
        self._programs, self._client, self._reserved, self._disks = programs, client, reserved, disks

    async def judge(self, request: Request) -> Verdict | None:
        """Judge an open by a reservation tool. Any other request goes on."""
        entry, disk = request.entry, request.resolved.device
        if entry.op is not abi.Op.FILE_OPEN or request.kind is not UseKind.WRITE_OPEN or disk is None:
            return GO_ON
        program = next((each for each in self._programs if callers.runs_program(entry.tid, each)), None)
        if program is None or entry.flags & (abi.AskFlag.EXCLUSIVE | abi.AskFlag.COMMAND):
            return GO_ON
        reads = only_reads(await asyncio.to_thread(qemu.command_line, entry.tgid), program)
        key = None if reads else await self._our_key(disk)
        if key is None:
            return replace(request.permit(Source.POLICY, "a reservation tool needs no lease"), commands_only=True)
        if objection := await self._other_writer(disk, kept=keys.is_kept(key)):
            reason, remedy = objection
            return request.refuse(Source.POLICY, f"enforcer has reserved {disk.name}, and {reason}", remedy)
        return GO_ON  # under the lease, no other node takes the reservation meanwhile

    async def _our_key(self, disk: Device) -> int | None:
        """Read the key of the reservation, if one of our nodes has made it. 0 if one may have."""
        named = self._reserved.masks.matches_any(lun_names(disk))
        try:
            with nullcontext() if named else own_timeouts():  # on any other disk, the tool goes on without an answer
                return await retry_until_ready(
                    partial(self._disks.ask, HOLDER, disk.dev, partial(self._read_key, disk.dev))
                )
        except OSError as error:
            return 0 if named and error.errno not in (errno.ENOTSUP, errno.ENXIO) else None

    def _read_key(self, dev: DevNum) -> int | None:
        with commands.open_port(self._disks, dev) as port:
            report = port.report()
        ours = [key for key in report.keys if keys.is_our_key(key) and report.held_by(key)]
        return max(ours, key=keys.is_kept, default=None)

    async def _other_writer(self, disk: Device, *, kept: bool) -> tuple[str, str] | None:
        """Return a reason and a remedy if another boot could write without the reservation.

        ``kept``: an older version has preempted some holder. No roster says which, so each node counts that is gone.
        """
        store, luns = self._client.store, {r.lun for r in disk.resources}
        try:
            step(STORE)
            others = [held for lun in luns for held in await store.leases(lun) if not self._client.is_mine(held)]
            nodes, fenced = await store.nodes() if kept else (), await store.fences()
            rosters = await store.rosters().read_all() if isinstance(store, HasRosters) else {}
        except EnforcerError as error:
            return f"the lease store does not say who could write to it: {error}", "enforcer status"
        live = {each.holder.node for each in nodes if each.live}
        sharers = (each for each in nodes if each.luns_unknown or not luns.isdisjoint(each.luns))
        gone = [each.holder for each in sharers if each.holder.node not in live]
        deposed = [Holder(*each.boot, "") for lun in luns for each in rosters.get(lun, ()) if each.is_deposed]
        for holder in (*(held.lease.holder for held in others), *gone, *deposed):
            if (holder.node, holder.boot_id) not in fenced:
                confirm = f"enforcer fence confirm {holder.node} --boot-id {holder.boot_id}"
                return f"{holder.node} could still write to it", f"end its use there; if that node is off: {confirm}"
        return None
