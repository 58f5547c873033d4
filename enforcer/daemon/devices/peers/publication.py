# SPDX-License-Identifier: GPL-2.0-or-later
"""The LUNs and disks of this node, as it publishes them for the other nodes."""

from __future__ import annotations

import asyncio

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.peers.other_names import describe_luns
from enforcer.model.disks.disk_facts import PublishedFacts
from enforcer.storage.identity.names import is_node_only


class Publication:
    """Describes the catalogue for other nodes, and does so again only after a device has changed."""

    def __init__(self, catalogue: Catalogue) -> None:
        self._catalogue = catalogue
        self._published: tuple[int, PublishedFacts] | None = None  # and after how many changes it was made

    def published(self) -> PublishedFacts:
        """Describe this node's disks for the others. It may be called in a thread."""
        changes = self._catalogue.changes
        if self._published is None or self._published[0] != changes:
            shown = [known.own for known in tuple(self._catalogue.known.values()) if not known.device.system]
            luns, former = (
                frozenset(r.lun for r in resources if not is_node_only(r.lun))
                for resources in ([r for d in shown for r in d.resources], [r for d in shown for r in d.former])
            )
            disks = {lun: disk for lun, disk in describe_luns(shown).items() if lun in luns}
            self._published = changes, PublishedFacts(luns, former - luns, disks)
        return self._published[1]

    async def published_async(self) -> PublishedFacts:
        """Return :meth:`published` without blocking the loop. Only a new description needs a thread."""
        if self._published is not None and self._published[0] == self._catalogue.changes:
            return self._published[1]
        return await asyncio.to_thread(self.published)

    def luns(self) -> frozenset[str]:
        """All LUNs that this node sees and that could be seen by another."""
        return self.published().luns
