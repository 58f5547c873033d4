# SPDX-License-Identifier: GPL-2.0-or-later
"""A reason against enforcing."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class SetupBlocker:
    """Something that enforcing would break. ``commands``, if any, remove it without harm."""

    what: str
    remedy: str
    commands: tuple[tuple[str, ...], ...] = ()
