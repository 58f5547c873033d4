# SPDX-License-Identifier: GPL-2.0-or-later
"""A reservation that has outlasted its holder's key.

By SPC-4, it ends with that key. istgt keeps it, and goes on naming the key as its holder. Then nobody can write.
"""

from __future__ import annotations

from collections.abc import Collection

from enforcer.model.reservations.reservation import KEY_MARK, Kind, Report


def _is_bare(report: Report) -> bool:
    """Tell whether no registered key holds the reservation. Every key holds a shared one."""
    return bool(report.type) and not (report.keys if report.type >= Kind.WEAR else report.holder in report.keys)


def bare_holder(report: Report) -> int:
    """Return the key that the storage names as the holder of such a reservation, or 0."""
    return report.holder if _is_bare(report) else 0


def all_keys(report: Report) -> frozenset[int]:
    """List the registered keys, and a bare holder."""
    return report.keys | {bare_holder(report)} - {0}


def holds(report: Report, key: int) -> bool:
    """Tell whether a key holds the reservation, registered or not."""
    return report.held_by(key) or (_is_bare(report) and key == report.holder)


def outlasts(report: Report, removed: Collection[int]) -> bool:
    """Tell whether the reservation should have ended when these keys were removed, a moment ago.

    A shared one ends with its last key, but may still name the node that has begun it, or nobody.
    """
    if report.type == Kind.WEAR and not report.keys:
        return not report.holder or report.holder >> 48 == KEY_MARK >> 48
    return bare_holder(report) in removed


def stray_keys(report: Report, key: int, preempted: Collection[int]) -> set[int]:
    """Find a preempted key that the storage has given to the login of ``key``, the new holder, as istgt does.

    It counts only as the LUN's one registration. If this node's path has that, no other node has any.
    """
    return set(report.listed).intersection(preempted) if len(report.listed) == 1 and holds(report, key) else set()
