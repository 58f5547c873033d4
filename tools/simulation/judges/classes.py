# SPDX-License-Identifier: GPL-2.0-or-later
"""Sorts failures by what they would cost a site."""

from __future__ import annotations

from collections.abc import Iterable

SAFETY, REFUSED, WARNING = CLASSES = ("safety", "refused failover", "wrong warning")  # the worst one first
_OF_REFUSED = (
    *("stuck", "no-takeover", "bad-remedy", "no-promise", "no-session", "evicted", "wrong-stop", "false-veto"),
    *("late-answer", "void-permit", "own-disk", "no-end", "left-res", "left-key", "left-roster", "left-conflict"),
)
_OF_WARNING = ("warning", "unreported", "false-protected", "unnamed", "unannounced", "false-finding", "left-mount")
_BY_JUDGE = dict.fromkeys(_OF_REFUSED, REFUSED) | dict.fromkeys(_OF_WARNING, WARNING)


def of_judge(judge: str) -> str:
    """All other judges count for safety. So does a crash, because nobody knows yet what it has skipped."""
    return _BY_JUDGE.get(judge, SAFETY)


def worst(judges: Iterable[str]) -> str:
    """Pick the judge of the worst class."""
    return min(judges, key=lambda judge: CLASSES.index(of_judge(judge)))
