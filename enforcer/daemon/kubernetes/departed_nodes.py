# SPDX-License-Identifier: GPL-2.0-or-later
"""Retire the nodes that have left the cluster: periodically, and sooner if one blocks a disk."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping

from enforcer.stores.kubernetes.nodes.departures import TTLS_BETWEEN_SCANS, NodeRetirer
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)


class DepartedNodes:
    """Triggers the retirement of nodes that have left.

    ``read_again()`` makes the next round read the records of the neighbours.
    """

    def __init__(self, retirer: NodeRetirer, ttl_s: float, read_again: Callable[[], None]) -> None:
        self._retirer = retirer
        self._pause_s = TTLS_BETWEEN_SCANS * ttl_s
        self._read_again = read_again

    async def run(self) -> None:
        """Scan for nodes that have left, periodically."""
        while True:
            await asyncio.sleep(self._pause_s)
            try:
                await self._retirer.scan()
            except Exception:
                log.exception("the search for nodes that have left failed; retrying")

    async def only_fenced(self, seen: Mapping[str, frozenset[str]]) -> Mapping[str, frozenset[str]]:
        """Retire those of these nodes that have left, and return ``NodeRetirer.luns_with_only_fenced_peers``."""
        for node in sorted(frozenset[str]().union(*seen.values())):
            with contextlib.suppress(EnforcerError):  # the node that handles it reports why
                if await self._retirer.retire(node):
                    self._read_again()
        return await self._retirer.luns_with_only_fenced_peers(seen)
