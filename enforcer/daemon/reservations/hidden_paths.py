# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds out that a hypervisor has more paths to a LUN than its guest sees.

The hypervisor registers a key on all its paths, and reserves by one. Write Exclusive then refuses the guest's writes by
the others. A type for registrants is no cure: the host's multipathd can register an evicted key again, and the storage
would take the old holder's writes. So such a guest promises no reservation, and evicts nobody.

The sign is that the storage lists the guest's key more often than it has paths. A node that is its own initiator knows
all its paths, so there the same sign means nothing: an array may register several of its ports at once.
"""

from __future__ import annotations

import contextlib
from enum import StrEnum
from pathlib import Path
from urllib.parse import quote, unquote

from enforcer.daemon.reservations.lun_ports import LunPorts
from enforcer.model.reservations.reservation import ReservationReport, ReservationType
from enforcer.settings.eviction import Eviction

_NOTES = "hidden-paths"  # a folder of the run directory, with an empty file for each LUN
_SEVERAL = "several-paths"  # the same for each LUN on which the guest has registered its key by several disks


class Unreservable(StrEnum):
    """The reasons against a reservation that decisions go by. All others are only shown."""

    HIDDEN_PATHS = (
        "the hypervisor has more paths to it than this node sees, so a reservation could refuse its own writes"
    )


def luns_with_hidden_paths(run_dir: Path) -> list[str]:
    """List the LUNs on which this boot has found hidden paths."""
    try:
        return [unquote(note.name) for note in (run_dir / _NOTES).iterdir()]
    except OSError:
        return []


class HiddenPaths:
    """Detects hidden paths of one LUN.

    ``found`` lasts until a reboot or a passed trial, because a path may only be down.
    """

    def __init__(self, ports: LunPorts, run_dir: Path) -> None:
        self._ports = ports
        self._flag_file = run_dir / _NOTES / quote(ports.lun, safe="")
        self._several_paths_file = run_dir / _SEVERAL / self._flag_file.name
        self.found = False
        with contextlib.suppress(OSError):
            self.found = self._flag_file.exists()

    @property
    def possible(self) -> bool:
        """True if a hypervisor is the initiator, whatever the settings say about evictions."""
        return self._ports.eviction_method(Eviction.AUTO).passed_through

    def check(self, report: ReservationReport, key: int, *, new: bool = False) -> bool:
        """Count the registrations of a key, and return ``found``. ``new``: all were made just now.

        An older key of a guest that has several disks for the LUN proves nothing: one of them may have been removed.
        """
        paths = len(self._ports.paths())
        if new:
            with contextlib.suppress(OSError):
                self._several_paths_file.parent.mkdir(exist_ok=True)
                self._several_paths_file.touch() if paths > 1 else self._several_paths_file.unlink()
        if self.found or report.listed.count(key) <= max(paths, 1):
            return self.found
        has_one_disk = report.type != ReservationType.WERO and not self._ports.maps()
        if (new or (has_one_disk and not self._several_paths_file.exists())) and self.possible:
            self.found = True
            with contextlib.suppress(OSError):  # the next daemon finds it again, at its first registration
                self._flag_file.parent.mkdir(exist_ok=True)
                self._flag_file.touch()
        return self.found

    def forget(self) -> None:
        self.found = False
        with contextlib.suppress(OSError):
            self._flag_file.unlink()
