# SPDX-License-Identifier: GPL-2.0-or-later
"""A *bystander* is another node that uses a part of a LUN without a lease, as for its root filesystem.

It has no key, so a reservation would make its writes fail. No lease begins one beside it. An eviction still does, and
so does a node that must hold an evicted one back: otherwise a failover would be refused, or a second writer let in.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from typing import Protocol

from enforcer.daemon.reservations.joining import JoinStep

log = logging.getLogger(__name__)


class _PeerUses(Protocol):
    def luns(self) -> Collection[str]: ...

    def describe_live_use(self, lun: str) -> str: ...

    async def describe_use(self, lun: str, *, force_read: bool) -> str: ...


class BesideBystander(JoinStep):
    """The end of a join that would have made the first reservation."""


class Bystanders:
    """The bystanders of this node's LUNs. ``notice(kind, sentence)`` writes to the audit log."""

    def __init__(self, uses: _PeerUses, notice: Callable[[str, str], None]) -> None:
        self._uses = uses
        self._notice = notice
        self.spared: dict[str, str] = {}  # LUN -> the use for whose sake a lease here does without a reservation

    def luns(self) -> Collection[str]:
        """List the LUNs that may have a bystander, as of the last round."""
        return self._uses.luns()

    async def find_use(self, lun: str, *, force_read: bool = False) -> str:
        """Describe a bystander's use, or return "". Raises StoreUnavailable.

        Only with ``force_read`` is it sure to ask the store.
        """
        return await self._uses.describe_use(lun, force_read=force_read)

    def record_spared(self, lun: str, use: str) -> None:
        """Note that a lease does without a reservation."""
        if self.spared.get(lun) != use:
            log.warning("%s", _warning(lun, use))
            self._notice("unreserved", _warning(lun, use))
        self.spared[lun] = use

    async def refresh(self, unreserved: Collection[str]) -> None:
        """Update the spared LUNs: an entry ends with its lease or its use. Raises StoreUnavailable.

        ``unreserved``: the LUNs that are leased here without the reservation that the settings ask for. A live node
        withdraws its use by itself, so only that of a silent one costs requests.
        """
        for lun in sorted({*self.spared, *unreserved}):
            if lun in unreserved and (use := self._uses.describe_live_use(lun) or await self.find_use(lun)):
                self.record_spared(lun, use)
            else:
                self.spared.pop(lun, None)

    def warnings(self) -> list[tuple[str, str]]:
        """List the warnings for ``status``, each with its LUN."""
        return [(lun, _warning(lun, use)) for lun, use in sorted(self.spared.items())]


def _warning(lun: str, use: str) -> str:
    return f"{lun}: no reservation is used: {use}, and a reservation would stop its writes"
