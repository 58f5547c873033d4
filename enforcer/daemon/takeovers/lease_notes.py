# SPDX-License-Identifier: GPL-2.0-or-later
"""Notes which exclusive leases this boot has had, in the run directory.

The store shows nothing of a lease that was taken over, and a new daemon could not tell its use from one that never had
a lease. Each change adds one line to the file, so a grant costs no more if much is held.
"""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from enforcer.linux.files import atomic_file
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.util.index import GroupIndex

log = logging.getLogger(__name__)
_SPARE_LINES = 100


@dataclass(frozen=True, slots=True)
class LeaseNote:
    """One lease that this boot has not released."""

    token: int
    pools: tuple[ResourceId, ...] = ()
    promises: bool = False  # a cut or a reset
    reserved: bool = False
    doubted: bool = False  # the store has gone back in time since it last showed this lease
    taken: bool = False  # it was taken over
    devices: tuple[DevNum, ...] = ()  # that were in use then
    stopped: bool = False  # all those uses


class LeaseNotes:
    """The exclusive leases of this boot, backed by a file.

    ``leases`` is changed only by :meth:`put`. No method raises, because no grant depends on the file.
    """

    def __init__(self, file: Path, boot_id: str) -> None:
        self._file, self._boot_id = file, boot_id
        self.leases: dict[ResourceId, LeaseNote] = {}
        self._on_lun = GroupIndex[str, ResourceId]()
        self._harmless: dict[str, int] = {}
        self._lines = 0
        self._is_complete = False  # the file says all this, and ends with a whole line
        self._read()

    def on_lun(self, lun: str) -> tuple[ResourceId, ...]:
        """List the leases on a LUN."""
        return self._on_lun.items_in(lun)

    def harmless_token(self, lun: str) -> int:
        """Return the token up to which no grant on a LUN can have taken one of these leases."""
        return max(self._harmless.get(lun, 0), *(self.leases[resource].token for resource in self.on_lun(lun)), 0)

    def put(self, resource: ResourceId, note: LeaseNote | None) -> None:
        """Replace the note of a lease. None removes it."""
        if self.leases.get(resource) != note:
            self._set(resource, note)
            self._append(_to_line(resource, note))

    def put_harmless(self, lun: str, token: int) -> None:
        """Note that all leases on a LUN have outlasted the grant with this token."""
        if token <= self._harmless.get(lun, 0) or not self.on_lun(lun):
            return
        is_new = token > self.harmless_token(lun)  # mostly the last grant is that of a noted lease
        self._harmless[lun] = token
        if is_new:
            self._append({"lun": lun, "harmless": token})

    def retry_write(self) -> None:
        """Write the file again after a failure."""
        if not self._is_complete and (self.leases or self._lines):
            self._rewrite()

    def _set(self, resource: ResourceId, note: LeaseNote | None) -> None:
        if note is not None:
            self.leases[resource] = note
            self._on_lun.put(resource, [resource.lun])
            return
        self.leases.pop(resource, None)
        self._on_lun.drop(resource)
        if not self.on_lun(resource.lun):
            self._harmless.pop(resource.lun, None)

    def _append(self, line: dict[str, object]) -> None:
        if self._is_complete and self._lines < 4 * len(self.leases) + _SPARE_LINES:
            with contextlib.suppress(OSError):
                with self._file.open("a") as file:
                    file.write(json.dumps(line) + "\n")
                self._lines += 1
                return
        self._rewrite()

    def _rewrite(self) -> None:
        lines = [json.dumps(line) + "\n" for line in self._all_lines()]
        try:
            atomic_file.write(self._file, "".join(lines))
            self._lines, self._is_complete = len(lines), True
        except OSError as error:
            log.debug("the leases of this boot are not noted: %s", error)
            self._is_complete = False

    def _all_lines(self) -> Iterator[dict[str, object]]:
        yield {"boot_id": self._boot_id}
        yield from (_to_line(resource, note) for resource, note in self.leases.items())
        yield from ({"lun": lun, "harmless": token} for lun, token in self._harmless.items())

    def _read(self) -> None:
        """Read up to the first line that is damaged."""
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            first, *lines = self._file.read_text().splitlines()
            self._lines = 1 + len(lines)
            for line in map(json.loads, lines if json.loads(first)["boot_id"] == self._boot_id else ()):
                if "lun" in line:
                    self._harmless[str(line["lun"])] = int(line["harmless"])
                else:
                    self._set(ResourceId.parse(str(line["resource"])), _parse_note(line) if "token" in line else None)


_FLAGS = ("promises", "reserved", "doubted", "taken", "stopped")


def _to_line(resource: ResourceId, note: LeaseNote | None) -> dict[str, object]:
    if note is None:
        return {"resource": str(resource)}
    more = {"pools": [*map(str, note.pools)], "devices": [*map(str, note.devices)]}
    more |= {flag: getattr(note, flag) for flag in _FLAGS}
    return {"resource": str(resource), "token": note.token, **{key: value for key, value in more.items() if value}}


def _parse_note(line: dict[str, Any]) -> LeaseNote:
    return LeaseNote(
        int(line["token"]),
        pools=tuple(ResourceId.parse(str(each)) for each in line.get("pools", ())),
        devices=tuple(DevNum.parse(str(each)) for each in line.get("devices", ())),
        **{flag: line.get(flag) is True for flag in _FLAGS},
    )
