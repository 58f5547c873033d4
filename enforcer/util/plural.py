# SPDX-License-Identifier: GPL-2.0-or-later
"""Numbers with their nouns."""

from __future__ import annotations


def counted(number: int, one: str, several: str = "") -> str:
    """Format a number with its noun: ``1 rule``, ``2 rules``. ``several`` is an irregular plural."""
    return f"{number} {one if number == 1 else several or one + 's'}"
