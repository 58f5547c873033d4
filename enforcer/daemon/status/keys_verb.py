# SPDX-License-Identifier: GPL-2.0-or-later
"""The verb ``reservations``: the type and the keys of reserved LUNs as the storage reports them, each with its node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Mapping

from enforcer.daemon.control.server import Answer
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.reservations.lun_ports import why
from enforcer.daemon.status.readers import LOOK_S, Looking
from enforcer.model.reservations.reservation import Report
from enforcer.model.reservations.roster import Member
from enforcer.storage.reservations.keys import is_key, key_of_node, same_node
from enforcer.stores.interface import LeaseStore
from enforcer.stores.rosters import HasRosters
from enforcer.util.errors import EnforcerError, UsageError


class KeysVerb:
    """It changes nothing, and no command of a takeover waits for it."""

    def __init__(self, devices: Devices, reservations: Reservations, store: LeaseStore, looking: Looking) -> None:
        self._devices, self._reservations, self._store, self._looking = devices, reservations, store, looking

    async def answer(self, request: Mapping[str, object]) -> Answer:
        """Read the ``luns`` that the request names, or else all that have a roster."""
        asked = request.get("luns")
        if asked is not None and not (isinstance(asked, list) and all(isinstance(lun, str) for lun in asked)):
            raise UsageError("luns must be a list of names", hint="enforcer who lists them")
        rosters: Mapping[str, tuple[Member, ...]] = {}
        nodes = {self._reservations.me.node}
        with contextlib.suppress(EnforcerError, TimeoutError):  # a silent store hides no key
            async with asyncio.timeout(LOOK_S):
                rosters = await self._reservations.rosters.all() if isinstance(self._store, HasRosters) else {}
                nodes.update(each.holder.node for each in (await self._store.nodes() if asked or rosters else ()))
        own = (member.lun for member in self._reservations.members() if member.entry)
        luns = sorted({*rosters, *own} if asked is None else set(asked))
        told = await asyncio.gather(*(self._of(lun, rosters.get(lun, ()), nodes) for lun in luns))
        return {"reservations": [each for each in told if each["type"] or each["keys"]]}

    async def _of(self, lun: str, members: Collection[Member], nodes: Collection[str]) -> Answer:
        paths = [each.dev for each in self._devices.catalogue.beside_volumes(lun) if not each.below]
        try:
            report, unread = await self._looking.reservation(paths), ""
        except OSError as error:
            report, unread = Report(), why(error)
        entries = {member.key: member for member in members}
        keys = []
        for key in report.keys | entries.keys():
            member = entries.get(key)
            by_name = next((node for node in sorted(nodes) if same_node(key, key_of_node(node))), "")
            keys.append(
                {
                    "key": f"{key:#x}",
                    "node": member.node if member else by_name,
                    "boot_id": member.boot_id if member else "",
                    "role": str(member.role) if member else "",
                    "foreign": not is_key(key),
                    "registered": None if unread else key in report.keys,
                    "holds": None if unread else report.held_by(key),
                }
            )
        keys.sort(key=lambda each: (not each["node"], each["node"], each["key"]))
        return {"lun": lun, "type": report.type_name, "unread": unread, "keys": keys}
