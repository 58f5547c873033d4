# SPDX-License-Identifier: GPL-2.0-or-later
"""Detect an orphaned reservation, which has outlasted its holder's key.

By SPC-4, it ends with that key. istgt keeps it, and goes on naming the key as its holder. Then nobody can write.
"""

from __future__ import annotations

from collections.abc import Collection

from enforcer.model.reservations.reservation import KEY_MARK, ReservationReport, ReservationType


def _is_orphaned(report: ReservationReport) -> bool:
    """Return True if no registered key holds the reservation. Every key holds a shared one."""
    return bool(report.type) and not (
        report.keys if report.type >= ReservationType.WEAR else report.holder in report.keys
    )


def orphaned_holder(report: ReservationReport) -> int:
    """Return the key that the storage names as the holder of an orphaned reservation, or 0."""
    return report.holder if _is_orphaned(report) else 0


def all_keys(report: ReservationReport) -> frozenset[int]:
    """List the registered keys, and the holder of an orphaned reservation."""
    return report.keys | {orphaned_holder(report)} - {0}


def holds_reservation(report: ReservationReport, key: int) -> bool:
    """Return True if a key holds the reservation, registered or not."""
    return report.held_by(key) or (_is_orphaned(report) and key == report.holder)


def outlasts_keys(report: ReservationReport, removed: Collection[int]) -> bool:
    """Return True if the reservation should have ended when these keys were just removed.

    A shared one ends with its last key, but may still name the node that has begun it, or nobody.
    """
    if report.type == ReservationType.WEAR and not report.keys:
        return not report.holder or report.holder >> 48 == KEY_MARK >> 48
    return orphaned_holder(report) in removed


def stray_keys(report: ReservationReport, key: int, preempted: Collection[int]) -> set[int]:
    """Find a preempted key that the storage has given to the login of ``key``, the new holder, as istgt does.

    It counts only as the LUN's one registration. If this node's path has that, no other node has any.
    """
    return (
        set(report.listed).intersection(preempted)
        if len(report.listed) == 1 and holds_reservation(report, key)
        else set()
    )
