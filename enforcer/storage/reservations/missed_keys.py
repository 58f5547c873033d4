# SPDX-License-Identifier: GPL-2.0-or-later
"""Records the nodes whose keys this node has missed on a LUN.

The note outlasts a reboot, as the wiring of the storage does.
"""

from __future__ import annotations

import asyncio
import json
import logging
from pathlib import Path

from enforcer.linux.files import atomic_file

log = logging.getLogger(__name__)
_FILE = "missed-keys.json"  # a list of pairs: LUN, node


class MissedKeys:
    """The stored pairs of a LUN and a node whose key was missed there. No method raises."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / _FILE
        self._saved = self._load()
        self._saving: asyncio.Task[None] | None = None
        self._warned = False
        self.pairs = set(self._saved)

    def nodes_on(self, lun: str) -> frozenset[str]:
        """Return the nodes whose keys were missed on a LUN."""
        return frozenset(node for each, node in self.pairs if each == lun)

    def save_soon(self) -> None:
        """Begin to write what has changed. A thread does it, because the disk may be slow."""
        if self.pairs != self._saved and (self._saving is None or self._saving.done()):
            self._saving = asyncio.create_task(self._save())

    async def _save(self) -> None:
        while (pairs := frozenset(self.pairs)) != self._saved:
            try:
                await asyncio.to_thread(atomic_file.write, self._file, json.dumps(sorted(pairs)), durable=True)
            except OSError as error:
                if not self._warned:
                    log.warning("a restart would forget whose keys this node has missed: %s", error)
                self._warned = True
                return
            self._saved, self._warned = pairs, False

    def _load(self) -> frozenset[tuple[str, str]]:
        try:
            return frozenset((str(lun), str(node)) for lun, node in json.loads(self._file.read_bytes()))
        except (FileNotFoundError, NotADirectoryError):
            pass
        except (OSError, ValueError, TypeError) as error:
            log.warning("%s cannot be read, so the keys of the other nodes are compared anew: %s", self._file, error)
        return frozenset()
