# SPDX-License-Identifier: GPL-2.0-or-later
"""The name that the cluster manager gives this boot.

A file keeps it for a daemon that starts while the manager is down.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from enforcer.linux.files import atomic_file
from enforcer.model import manager_names

_FILE = "manager-name"  # in the run directory; it has the published entry


class OwnManagerName:
    """This node's name in the cluster manager.

    ``changed()`` has the name published at once, because a resource may start and the node die right after.
    """

    def __init__(self, run_dir: Path, boot_id: str, changed: Callable[[], None]) -> None:
        self._file = run_dir / _FILE
        self._boot_id = boot_id
        self._changed = changed
        self._stored = ""
        with suppress(OSError, UnicodeError):
            stored = self._file.read_text("utf-8").strip()
            self._stored = stored if boot_id in manager_names.names_in([stored]) else ""
        self._entry = self._stored

    def on_manager_answer(self, name: str, cluster: str = "") -> None:
        """Record the name in an answer of the manager."""
        entry = manager_names.entry(self._boot_id, name, cluster) if name else ""
        if entry != self._entry:
            self._entry = entry
            self._changed()

    def entry(self) -> str:
        """Return the entry to publish, or "".

        Each round calls it, so a file that found no space is written later.
        """
        if self._entry != self._stored:
            with suppress(OSError):
                atomic_file.write(self._file, self._entry + "\n")
                self._stored = self._entry
        return self._entry
