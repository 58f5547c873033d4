# SPDX-License-Identifier: GPL-2.0-or-later
"""Messages about keys that this node keeps on a LUN without a lease, shared by all cleanup paths."""

from __future__ import annotations

import shlex
from collections.abc import Collection
from dataclasses import dataclass

from enforcer.model.orphaned_reservations import holds_reservation
from enforcer.model.reservations.reservation import ReservationReport


@dataclass(frozen=True, slots=True)
class LeftoverKeys:
    """Keys that stay on a LUN, with the reason and the remedy.

    ``stands``: the storage has shown that they hold its reservation. The texts are not escaped.
    """

    lun: str
    stands: bool
    why: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.lun}: {self.why}; {self.remedy}"


def clear_command(lun: str) -> str:
    return f"enforcer reservation clear {shlex.quote(lun)}"


def describe_leftover_keys(
    lun: str,
    report: ReservationReport | None,
    own: Collection[int],
    *,
    evicted: Collection[str] = (),
    use: str = "",
    problem: str = "",
) -> LeftoverKeys:
    """Describe why the keys ``own`` stay. ``report`` is None if the storage does not answer.

    ``use`` names a use on this node. ``problem`` is why keys that nothing needs could not be removed.
    """
    clear = clear_command(lun)
    if report is None:
        return LeftoverKeys(
            lun, False, "the storage does not answer, so this node may still reserve it", f"later: {clear}"
        )
    if not any(holds_reservation(report, key) for key in own):
        return LeftoverKeys(lun, False, "a key of this node stays, and shuts nobody out", f"to remove it: {clear}")
    stays = "this node's reservation stays and shuts other machines out"
    if problem:
        return LeftoverKeys(lun, True, f"{stays}, because {problem}", f"when that is fixed: {clear}")
    if use:
        paths = "A write by a new path of this node fails too"
        return LeftoverKeys(
            lun, True, f"{stays}, because it is in use here ({use}). {paths}", f"after that use: {clear}"
        )
    who = f"{' and '.join(evicted)} was evicted and" if evicted else "a node that was evicted"
    return LeftoverKeys(
        lun, True, f"{stays}, because {who} may still write", f"once it is off or has rebooted: {clear}"
    )
