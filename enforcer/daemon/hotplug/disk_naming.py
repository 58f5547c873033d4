# SPDX-License-Identifier: GPL-2.0-or-later
"""Keep the names of ``[disks]`` up to date.

New disks are read in a thread, and devices are classified again after that. It is a loop of its own, so a disk that
does not answer delays neither requests nor reads of the lease store.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging

from enforcer.daemon.devices.scanner import Scanner
from enforcer.storage.identity.given_names import GivenNameResolver

log = logging.getLogger(__name__)
EVERY_S = 3.0  # udev makes its links some time after the kernel has announced a disk


class DiskNaming:
    """Applies the configured names to new disks.

    ``names`` is None if the settings give none. Then nothing is done.
    """

    def __init__(self, scanner: Scanner, names: GivenNameResolver | None) -> None:
        self._scanner, self._names = scanner, names
        self._new = asyncio.Event()
        self._reported: set[str] = set()

    def wake(self) -> None:
        """Read the names at once, because a disk has appeared or changed."""
        self._new.set()

    async def run(self) -> None:
        """Read and apply the names periodically, and when woken."""
        while self._names is not None:
            self._report_missing(self._names)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(EVERY_S):
                    await self._new.wait()
            self._new.clear()
            try:
                await asyncio.to_thread(self._scanner.read_given_names)
                await self._scanner.apply_names()
            except Exception:
                log.exception("cannot read the names of disks; retrying")

    def status(self) -> dict[str, object]:
        """Return the status section with the names that no disk of this node has.

        Each comes with its place in the settings.
        """
        missing = self._names.missing if self._names is not None else ()
        return {"names_without_disk": [f"{given.name} ({given.where})" for given in missing]}

    def _report_missing(self, names: GivenNameResolver) -> None:
        """Log each name without a disk once.

        It is no error: the settings may be the same on all nodes, and the disks not.
        """
        for given in names.missing:
            if given.name not in self._reported:
                self._reported.add(given.name)
                log.info('no disk of this node is "%s" by [disks] (%s)', given.name, given.where)
