# SPDX-License-Identifier: GPL-2.0-or-later
"""Records that this machine left in the store under another name. They must not make its own disks look shared."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from enforcer.model.disks.disk_facts import PublishedFacts
from enforcer.model.lease import Holder, NodeRecord
from enforcer.node.session import SLACK_S
from enforcer.stores.interface import LeaseStore, StoreReader
from enforcer.stores.retiring import RetiresNodes
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError, StoreUnavailable

log = logging.getLogger(__name__)


class FormerNames:
    """The names that this machine had before.

    ``proven``: (name, boot id) of this machine's boots under other names, as ``node/machine.py`` proves them.
    """

    def __init__(
        self,
        proven: Collection[tuple[str, str]],
        me: Holder,
        store: LeaseStore,
        notice: Callable[[str, str], None],
        *,
        since_ns: int,
    ) -> None:
        """Store the collaborators. ``since_ns`` is the start of the daemon, by the boot clock."""
        self._proven, self._me, self._store, self._notice = proven, me, store, notice
        # The session of the boot before may still be running out. One that lasts longer is another machine's.
        self._runs_out_ns = since_ns + int((store.gone_after_s + SLACK_S) * 1e9)

    async def others(self, records: Sequence[NodeRecord], reader: StoreReader) -> Sequence[NodeRecord]:
        """Retire the former names that have no session and no lease. Return the records that count as other nodes.

        A former name that cannot be retired yet counts only for the LUNs that it holds. Raises StoreUnavailable.
        """
        ours = self._own_records(records) if self._proven else {}
        if not ours:
            return records
        found = [record for record in records if record.holder.node not in ours]
        leases = await reader.leases()
        for name, record in ours.items():
            held = frozenset(each.lease.resource.lun for each in leases if each.lease.holder.node == name)
            if held:
                found.append(replace(record, luns=tuple(sorted(PublishedFacts(held).entries()))))
            elif not record.live:
                await self._retire(name)
        return found

    def _own_records(self, records: Sequence[NodeRecord]) -> dict[str, NodeRecord]:
        """The names of which every record is proven to be this machine's."""
        foreign = {record.holder.node for record in records if not self._is_ours(record)}
        by_life = sorted(records, key=lambda record: record.live)
        return {record.holder.node: record for record in by_life if record.holder.node not in foreign}

    def _is_ours(self, record: NodeRecord) -> bool:
        holder = record.holder
        renewed_elsewhere = record.live and holder.boot_id != self._me.boot_id and boot_ns() > self._runs_out_ns
        return (holder.node, holder.boot_id) in self._proven and not renewed_elsewhere

    async def _retire(self, name: str) -> None:
        if not isinstance(self._store, RetiresNodes):
            return
        try:
            await self._store.retire(name)
        except StoreUnavailable:
            raise
        except EnforcerError as error:
            log.info("%s, a former name of this machine, is not retired: %s", name, error)
        else:
            self._notice("node-retire", f"{name}, a former name of this machine, is retired")
