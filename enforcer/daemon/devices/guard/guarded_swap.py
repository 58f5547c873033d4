# SPDX-License-Identifier: GPL-2.0-or-later
"""Remember which active swap was switched on while its device was guarded.

Such swap is a use like any other, under a lease. All other swap is the node's own, and unguards its device and
everything below. The guard's table tells both apart at first. But an entry there ends with its rule, and the table with
``enforcerd --detach``, while the swap goes on. So swap that was once seen guarded is remembered until it is switched
off. The file is in the run directory, which survives a daemon but not a boot.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path

from enforcer.linux.files import atomic_file
from enforcer.linux.files.late_writes import LateWrites
from enforcer.model.disks.resource import DevNum

log = logging.getLogger(__name__)
FILE = "guarded-swap"  # a line each: MAJOR:MINOR


class GuardedSwap:
    """Persistent set of guarded swap devices.

    ``in_table(dev)`` returns True if the guard's table has the device as guarded now.
    """

    def __init__(self, in_table: Callable[[DevNum], bool], run_dir: Path | None) -> None:
        """Set up the record. Without ``run_dir`` it lasts only as long as this object."""
        self._in_table, self._file = in_table, run_dir / FILE if run_dir else None
        self._known: frozenset[DevNum] | None = None
        self._unreadable = False  # what was remembered cannot be read
        self._seen: set[DevNum] = set()
        self._late = LateWrites()

    def was_guarded(self, dev: DevNum) -> bool:
        """True if active swap on this device is a guarded use, and not the node's own."""
        before = self._read()
        if dev in before or self._unreadable or self._in_table(dev):
            self._seen.add(dev)
        return dev in self._seen

    def finish_scan(self, *, complete: bool) -> None:
        """Finish a scan of all active swap.

        If the scan was ``complete``, swap that was not asked about is off now.
        """
        before, seen = self._read(), frozenset(self._seen)
        self._seen.clear()
        now = seen if complete else seen | before
        if now != before:
            self._write(now)

    def _read(self) -> frozenset[DevNum]:
        if self._known is None:
            try:
                words = self._file.read_text().split() if self._file else []
                self._known = frozenset(DevNum.parse(word) for word in words)
            except FileNotFoundError:
                self._known = frozenset()
            except (OSError, ValueError) as error:
                log.error("%s cannot be read (%s): no swap is taken for the node's own", self._file, error)
                self._known, self._unreadable = frozenset(), True
        return self._known

    def _write(self, seen: frozenset[DevNum]) -> None:
        self._known = seen
        if self._file is None:
            return
        file, text = self._file, "".join(f"{dev}\n" for dev in sorted(seen))
        try:
            self._late.attempt(file, lambda: atomic_file.write(file, text))
        except OSError as error:
            log.error("%s cannot be written (%s): swap may unguard its disk after a restart", self._file, error)
