# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps this node's claims on disk, so that a private disk needs no store at the next start."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Collection, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from enforcer.linux.files import atomic_file

log = logging.getLogger(__name__)
_WRITE_S = 0.5  # then the round goes on beside the write

Sets = Mapping[str, frozenset[str]]
NO_SETS: Sets = MappingProxyType({})


class StoredClaims(NamedTuple):
    """The content of the file."""

    lasting: frozenset[str] = frozenset()
    of_boot: frozenset[str] = frozenset()  # other nodes may take these after a fencing, so the next boot has lost them
    contents: Sets = NO_SETS  # by LUN of a lasting claim: the UUIDs on it, and the device paths of its lines
    listed: Sets = NO_SETS  # by LUN: the other nodes that have ever listed it, and are not retired
    upgraded: frozenset[str] = frozenset()  # 0.6.0 left them unguarded, and the default has been "lease" ever since
    once_shared: frozenset[str] = frozenset()  # another node has had them since they were last private

    @property
    def private(self) -> frozenset[str]:
        return self.lasting | self.of_boot

    def without(self, luns: Collection[str]) -> StoredClaims:
        """Return a copy without the claims on these LUNs."""
        contents = {lun: ids for lun, ids in self.contents.items() if lun not in luns}
        lasting, of_boot = self.lasting.difference(luns), self.of_boot.difference(luns)
        return self._replace(lasting=lasting, of_boot=of_boot, contents=contents)


class ClaimFileOwner(NamedTuple):
    """The node, hardware and boot that wrote the file."""

    node: str
    hardware: str  # "" if the machine reports none
    boot_id: str

    def is_clone_of(self, other: ClaimFileOwner) -> bool:
        """Return True if this machine is a clone of the other one.

        A restored node keeps its name, and a renamed one its hardware.
        """
        return self.node != other.node and not (self.hardware and self.hardware == other.hardware)


class ClaimFile:
    """The file with this node's claims.

    Writes in a thread, one write at a time. A slow disk delays neither verdicts nor rounds.
    """

    def __init__(self, path: Path, me: ClaimFileOwner) -> None:
        self._path, self._me = path, me
        self._written: StoredClaims | None = None
        self._writing: asyncio.Task[None] | None = None
        self._last_error = ""
        self.is_foreign = False  # other hardware has written it last
        # The claims that a later start may find, also after a write that has failed.
        self.maybe_on_disk = StoredClaims()

    async def read(self) -> StoredClaims | None:
        """Read the claims, or return None if there is no file.

        A damaged file holds no claim, so each disk is claimed again.
        """
        try:
            body = json.loads(await asyncio.to_thread(self._path.read_bytes))
            lasting, of_boot, upgraded = (frozenset(map(str, body[x])) for x in ("lasting", "of_boot", "upgraded"))
            contents, listed = ({x: frozenset(map(str, y)) for x, y in body[z].items()} for z in ("contents", "listed"))
            once_shared = frozenset(map(str, body.get("once_shared", ())))
            writer = ClaimFileOwner(*(str(body[key]) for key in ClaimFileOwner._fields))
        except FileNotFoundError:
            return None
        except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
            log.error("%s cannot be read (%s), so private disks need the store once", self._path, error)
            return StoredClaims()
        self.is_foreign = writer.hardware != self._me.hardware
        if self._me.is_clone_of(writer):  # the claims are the original's, and only copies of its disks are private here
            return StoredClaims(
                contents=contents, listed=listed | dict.fromkeys(lasting | of_boot, frozenset({writer.node}))
            )
        of_boot = of_boot if writer.boot_id == self._me.boot_id else frozenset()
        self.maybe_on_disk = StoredClaims(lasting, of_boot, contents, listed, upgraded, once_shared)
        self._written = self.maybe_on_disk if writer == self._me else None
        return self.maybe_on_disk

    async def write_soon(self, stored: StoredClaims) -> None:
        """Write unless the file has that content. The caller calls again in the next round."""
        if stored != self._written and (self._writing is None or self._writing.done()):
            before, self._written = self.maybe_on_disk, None
            self.maybe_on_disk = StoredClaims(before.lasting | stored.lasting, before.of_boot | stored.of_boot)
            self._writing = asyncio.create_task(self._write(stored))
            await asyncio.wait({self._writing}, timeout=_WRITE_S)

    async def _write(self, stored: StoredClaims) -> None:
        def write() -> None:
            body = {"schema": 1, **self._me._asdict(), **stored._asdict()}
            body |= {"contents": dict(stored.contents), "listed": dict(stored.listed)}
            atomic_file.write(self._path, json.dumps(body, default=sorted) + "\n", durable=True)

        try:
            await asyncio.to_thread(write)
            self._written, self.maybe_on_disk, self._last_error, self.is_foreign = stored, stored, "", False
        except OSError as error:
            if str(error) != self._last_error:
                log.error("the next enforcerd may refuse private disks until the store answers: %s", error)
            self._last_error = str(error)
