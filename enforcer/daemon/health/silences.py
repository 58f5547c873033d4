# SPDX-License-Identifier: GPL-2.0-or-later
"""Remembers when each other node fell silent, because no store keeps that."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

from enforcer.model.lease import NodeRecord

_FORMAT = "%Y-%m-%dT%H:%M:%SZ"


class SilenceTracker:
    def __init__(self) -> None:
        self.listening_since = datetime.now(UTC).strftime(_FORMAT)
        self._records: Sequence[NodeRecord] = ()
        self._live: set[str] = set()
        self._noticed: dict[str, datetime | None] = {}

    def on_records(self, records: Sequence[NodeRecord]) -> None:
        """Note which other nodes are live in one read of the store."""
        if records != self._records:
            live = {record.holder.node for record in records if record.live}
            silent = {record.holder.node for record in records} - live
            self._noticed = {node: self._noticed_at(node) for node in silent}
            self._records, self._live = records, live

    def last_heard(self, node: str, session_s: float) -> str:
        """Return the latest time at which a silent node can have renewed, or "" if it was never seen live."""
        noticed = self._noticed_at(node)
        return (noticed - timedelta(seconds=session_s)).strftime(_FORMAT) if noticed else ""

    def _noticed_at(self, node: str) -> datetime | None:
        return datetime.now(UTC) if node in self._live else self._noticed.get(node)
