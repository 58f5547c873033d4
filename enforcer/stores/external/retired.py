# SPDX-License-Identifier: GPL-2.0-or-later
"""Retired nodes of an external store.

The protocol has no call to forget a node, and existing peers must go on working.

So the node on which the command was typed publishes that the other one is retired, and every node leaves that record
out. The entry names one session: a node that comes back counts again.
"""

from __future__ import annotations

import json
import logging
import threading
from collections.abc import Collection, Iterable
from pathlib import Path

from enforcer.linux.files import atomic_file
from enforcer.model.disks.disk_facts import retired_entry
from enforcer.model.lease import NodeRecord
from enforcer.util.errors import StoreUnavailable

log = logging.getLogger(__name__)


class RetiredNodes:
    """The entries that this node publishes, kept in a file of its state directory. Change them in a thread."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.entries: frozenset[str] = frozenset()
        self._lock = threading.Lock()

    def load(self) -> None:
        """Read the file. If it is damaged, the nodes count again, which only guards more LUNs."""
        try:
            self.entries = frozenset(map(str, json.loads(self._path.read_bytes())))
        except FileNotFoundError:
            pass
        except (OSError, ValueError, TypeError, RecursionError) as error:
            log.error("%s cannot be read (%s): retire those nodes again", self._path, error)

    def add(self, records: Iterable[NodeRecord]) -> None:
        """Add the entries of these nodes, and save them. Raises StoreUnavailable."""
        with self._lock:
            self._save(self.entries | {retired_entry(record.holder) for record in records})

    def drop_live(self, records: Iterable[NodeRecord]) -> bool:
        """Remove the entries of nodes that are live again.

        True if there was one. Raises StoreUnavailable.
        """
        if back := self.live_entries(records):
            with self._lock:
                self._save(self.entries - back)
        return bool(back)

    def live_entries(self, records: Iterable[NodeRecord]) -> frozenset[str]:
        """Pick the entries of nodes that live again."""
        return self.entries and self.entries & {retired_entry(record.holder) for record in records if record.live}

    def _save(self, entries: frozenset[str]) -> None:
        try:
            atomic_file.write(self._path, json.dumps(sorted(entries)) + "\n")
        except OSError as error:
            raise StoreUnavailable(f"{self._path} cannot be written: {error.strerror}") from None
        self.entries = entries


def without_retired(records: Collection[NodeRecord]) -> list[NodeRecord]:
    """Leave out the nodes that are gone, and that any node calls retired."""
    gone = {retired_entry(record.holder) for record in records if not record.live}
    retired = {entry for record in records for entry in gone.intersection(record.luns)} if gone else gone
    return [record for record in records if retired_entry(record.holder) not in retired]
