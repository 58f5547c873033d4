# SPDX-License-Identifier: GPL-2.0-or-later
"""Chooses the commands by which this node evicts another from a LUN.

LIO marks each command with the key of the reservation's holder, whoever has sent it, and aborts by that mark
(target_scsi3_pr_reservation_check, core_tmr_drain_state_list). So its PREEMPT AND ABORT misses the writes of a node
that has joined another's reservation. It also waits for the sender's own commands, in the one iSCSI thread that could
end them. A reset of the LUN has neither fault. But it disturbs all users of the LUN, so other storage gets the abort.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from enforcer.settings.eviction import Eviction
from enforcer.storage.reservations import targets

_WWN_OF_LIO = "wwn-0x6001405"


class EvictionMethod(NamedTuple):
    """The facts that decide the commands, and a clause that gives the evidence."""

    reason: str
    lio: bool = False
    passed_through: bool = False  # a hypervisor may answer a reset by itself, as QEMU does

    @property
    def eviction(self) -> Eviction:
        return Eviction.RESET if self.lio and not self.passed_through else Eviction.ABORT


def choose_method(setting: Eviction, lun: str, root: Path, disks: Sequence[str]) -> EvictionMethod:
    """Choose the eviction method for a SCSI LUN. ``disks`` are the names of its paths."""
    if setting is not Eviction.AUTO:
        return EvictionMethod("reservation_eviction in [lost] says so", lio=setting is Eviction.RESET)
    signs = (targets.lio_evidence(root, name) for name in disks)
    sign = "its WWN" if lun.startswith(_WWN_OF_LIO) else next(filter(None, signs), "")
    reason = f"{sign} shows that the storage is LIO" if sign else "nothing shows that the storage is LIO"
    if any(targets.is_passed_through(root, name) for name in disks):
        return EvictionMethod(
            f"{reason}, and a hypervisor may answer a reset by itself", bool(sign), passed_through=True
        )
    return EvictionMethod(reason, bool(sign))
