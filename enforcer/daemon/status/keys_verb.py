# SPDX-License-Identifier: GPL-2.0-or-later
"""The verb ``reservations``: the type and the keys of reserved LUNs as the storage reports them, each with its node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Mapping

from enforcer.daemon.control.server import Answer
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.reservations.lun_ports import describe_error
from enforcer.daemon.status.readers import READ_S, LayerReader
from enforcer.model.reservations.reservation import ReservationReport
from enforcer.model.reservations.roster import RosterMember
from enforcer.storage.reservations.keys import is_our_key, is_same_node, key_of_node
from enforcer.stores.interface import LeaseStore
from enforcer.stores.rosters import HasRosters
from enforcer.util.errors import EnforcerError, UsageError


class KeysVerb:
    """Handler of the verb ``reservations``. It changes nothing, and no takeover waits for it."""

    def __init__(
        self, devices: Catalogue, reservations: Reservations, store: LeaseStore, inspector: LayerReader
    ) -> None:
        self._devices, self._reservations, self._store, self._inspector = devices, reservations, store, inspector

    async def answer(self, request: Mapping[str, object]) -> Answer:
        """Read the ``luns`` that the request names, or else all that have a roster."""
        asked = request.get("luns")
        if asked is not None and not (isinstance(asked, list) and all(isinstance(lun, str) for lun in asked)):
            raise UsageError("luns must be a list of names", hint="enforcer who -v lists them")
        rosters: Mapping[str, tuple[RosterMember, ...]] = {}
        nodes = {self._reservations.me.node}
        with contextlib.suppress(EnforcerError, TimeoutError):  # a silent store hides no key
            async with asyncio.timeout(READ_S):
                rosters = await self._reservations.rosters.read_all() if isinstance(self._store, HasRosters) else {}
                nodes.update(each.holder.node for each in (await self._store.nodes() if asked or rosters else ()))
        own = (member.lun for member in self._reservations.members() if member.entry)
        luns = sorted({*rosters, *own} if asked is None else set(asked))
        described = await asyncio.gather(*(self._describe_lun(lun, rosters.get(lun, ()), nodes) for lun in luns))
        return {"reservations": [each for each in described if each["type"] or each["keys"]]}

    async def _describe_lun(self, lun: str, members: Collection[RosterMember], nodes: Collection[str]) -> Answer:
        paths = [each.dev for each in self._devices.non_volumes_on(lun) if not each.below]
        try:
            report, unread = await self._inspector.read_reservation(paths), ""
        except OSError as error:
            report, unread = ReservationReport(), describe_error(error)
        entries = {member.key: member for member in members}
        keys = []
        for key in report.keys | entries.keys():
            member = entries.get(key)
            by_name = next((node for node in sorted(nodes) if is_same_node(key, key_of_node(node))), "")
            keys.append(
                {
                    "key": f"{key:#x}",
                    "node": member.node if member else by_name,
                    "boot_id": member.boot_id if member else "",
                    "role": str(member.role) if member else "",
                    "foreign": not is_our_key(key),
                    "registered": None if unread else key in report.keys,
                    "holds": None if unread else report.held_by(key),
                }
            )
        keys.sort(key=lambda each: (not each["node"], each["node"], each["key"]))
        return {"lun": lun, "type": report.type_name, "unread": unread, "keys": keys}
