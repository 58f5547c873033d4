# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps the names of ``[disks]`` up to date: new disks are read in a thread, and devices are classified anew after it.

It is a loop of its own, so a disk that does not answer delays neither requests nor the look at the lease store.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging

from enforcer.daemon.devices.scanner import Scanner
from enforcer.storage.identity.given_names import NamesOfDisks

log = logging.getLogger(__name__)
EVERY_S = 3.0  # udev makes its links some time after the kernel has told of a disk


class DiskNaming:
    """``names``: None if the settings give no names. Then nothing is done."""

    def __init__(self, scanner: Scanner, names: NamesOfDisks | None) -> None:
        self._scanner, self._names = scanner, names
        self._new = asyncio.Event()
        self._told: set[str] = set()

    def soon(self) -> None:
        """A disk has come or changed: look at once."""
        self._new.set()

    async def run(self) -> None:
        """For ever."""
        while self._names is not None:
            self._tell_missing(self._names)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(EVERY_S):
                    await self._new.wait()
            self._new.clear()
            try:
                await asyncio.to_thread(self._scanner.learn_names)
                await self._scanner.apply_names()
            except Exception:
                log.exception("cannot read the names of disks; retrying")

    def status(self) -> dict[str, object]:
        """The part of ``enforcer status``: names that no disk of this node has, each with its place in the settings."""
        missing = self._names.missing if self._names is not None else ()
        return {"names_without_disk": [f"{given.name} ({given.where})" for given in missing]}

    def _tell_missing(self, names: NamesOfDisks) -> None:
        """Once for each name. It is no mistake: the settings may be the same on all nodes, and the disks not."""
        for given in names.missing:
            if given.name not in self._told:
                self._told.add(given.name)
                log.info('no disk of this node is "%s" by [disks] (%s)', given.name, given.where)
