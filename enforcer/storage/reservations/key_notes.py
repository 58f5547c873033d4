# SPDX-License-Identifier: GPL-2.0-or-later
"""Notes of what this node's reservations leave behind.

The offline cleanup reads them, because it may have no daemon to ask.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from collections.abc import Collection
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from urllib.parse import quote

from enforcer.linux.files import atomic_file, reserve
from enforcer.linux.files.late_writes import LateWrites

log = logging.getLogger(__name__)
WITHHELD = "withheld-paths"  # in the run directory, a line each: LUN, disk
_LUNS = "keyed-luns"  # in the state directory, a LUN on each line
_KEYS = "keys"  # a folder of the run directory
_FLUSH_S = 0.5


def withheld_paths(run_dir: Path) -> set[tuple[str, str]]:
    """List the paths that the daemon keeps out of their maps, each after its LUN.

    multipathd has forgotten them.
    """
    try:
        return {line.partition(" ")[::2] for line in (run_dir / WITHHELD).read_text().splitlines()}
    except (OSError, ValueError):
        return set()


def is_in_rosters(run_dir: Path) -> bool:
    """Return True if a roster listed this boot, in any role, when the daemon read it last."""
    try:
        return any(not note.name.startswith(".") for note in (run_dir / _KEYS).iterdir())
    except OSError:
        return False


@dataclass(frozen=True, slots=True)
class KeyNote:
    """This boot's key on a LUN, and the evicted nodes that its roster had when the daemon read it last."""

    key: int
    evicted: tuple[str, ...] = ()


class KeyNotes:
    """The notes of this node's keys.

    No method raises. A missing note only makes the offline cleanup more careful.

    The list of LUNs lies on a disk that may be slow. So an event loop has a thread write it, one version at a time.
    """

    def __init__(self, run_dir: Path, state_dir: Path | None) -> None:
        """Load the notes. Without a ``state_dir``, no note outlasts the boot."""
        self._keys = run_dir / _KEYS
        self._file = (state_dir or run_dir) / _LUNS
        self._luns: frozenset[str] = frozenset()
        self._saved: frozenset[str] = frozenset()  # in the file, now and after the write that is under way
        self._saving: asyncio.Task[None] | None = None
        self._written: dict[str, KeyNote | None] = {}
        self._late_list, self._late_notes = LateWrites(), LateWrites()  # apart, because only the list may be slow
        self.load()

    def load(self) -> None:
        """Read the list of LUNs, which a running daemon may have changed."""
        with contextlib.suppress(OSError, ValueError):
            self._luns = frozenset(filter(None, self._file.read_text().splitlines()))
            self._saved = self._luns

    @property
    def luns(self) -> frozenset[str]:
        """The LUNs on which this node may have a key, of whichever boot."""
        return self._luns

    def add(self, lun: str) -> None:
        """Note a LUN. Call :meth:`wait_saved` before a key is registered there."""
        self._set_luns(self._luns | {lun})

    async def wait_saved(self, lun: str) -> None:
        """Wait until the file has a LUN that was added, or that write has failed."""
        while lun in self._luns and lun not in self._saved:
            await asyncio.wait({self._save_soon()})

    async def flush(self) -> None:
        """Wait a moment for all writes.

        An offline cleanup may follow at once, but no lease is kept for a slow disk.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_FLUSH_S):
                while self._saving is not None and not self._saving.done():
                    await asyncio.wait({self._saving})

    def remove(self, lun: str) -> None:
        """Forget a LUN on which the storage has shown no key of this node."""
        self._set_luns(self._luns - {lun})

    def read(self, lun: str) -> KeyNote | None:
        try:
            body = json.loads(self._note_path(lun).read_bytes())
            return KeyNote(int(body["key"], 16), tuple(map(str, body["evicted"])))
        except (OSError, ValueError, KeyError, TypeError):
            return None

    def write(self, lun: str, note: KeyNote | None) -> None:
        if lun in self._written and self._written[lun] == note:
            return
        with contextlib.suppress(OSError):
            self._late_notes.attempt(self._note_path(lun), partial(self._write_note, lun, note))
        self._written[lun] = note

    def _write_note(self, lun: str, note: KeyNote | None) -> None:
        self._note_path(lun).unlink(missing_ok=True)  # first, so that a full disk leaves no outdated note
        if note is not None:
            reserve.make_folder(self._keys)
            atomic_file.write(self._note_path(lun), json.dumps({"key": f"{note.key:#x}", "evicted": note.evicted}))

    def _note_path(self, lun: str) -> Path:
        return self._keys / quote(lun, safe="")

    def _set_luns(self, luns: Collection[str]) -> None:
        if luns == self._luns:
            return
        self._luns = frozenset(luns)
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            self._write_luns(self._luns)
            self._saved = self._luns
        else:
            self._save_soon()

    def _save_soon(self) -> asyncio.Task[None]:
        if self._saving is None or self._saving.done():
            self._saving = asyncio.create_task(self._save())
        return self._saving

    async def _save(self) -> None:
        luns = self._luns
        self._saved &= luns
        await asyncio.to_thread(self._write_luns, luns)
        self._saved = luns
        if self._luns != luns:
            self._saving = asyncio.create_task(self._save())

    def _write_luns(self, luns: Collection[str]) -> None:
        text = "".join(f"{lun}\n" for lun in sorted(luns))
        try:
            self._late_list.attempt(self._file, lambda: atomic_file.write(self._file, text))
        except OSError as error:
            log.warning("a later boot will look for this node's keys only where the settings say: %s", error)
