# SPDX-License-Identifier: GPL-2.0-or-later
"""The words of policy files and test cases. Each outcome has one; older spellings are accepted."""

from __future__ import annotations

from enum import StrEnum


class PolicyWord(StrEnum):
    """A choice whose spelling today is its name: ``REFUSE_GUARDED`` is ``refuse-guarded``.

    Its value is the first spelling. The digests that nodes compare are made from the values, and ``--json`` output has
    them, so they never change.
    """

    @classmethod
    def _missing_(cls, value: object) -> PolicyWord | None:
        return next((word for word in cls if spelling(word) == value), None)


def spelling(word: StrEnum) -> str:
    """Return a word as it is written in files and shown to people."""
    return word.name.lower().replace("_", "-") if isinstance(word, PolicyWord) else str(word)
