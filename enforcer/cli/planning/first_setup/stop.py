# SPDX-License-Identifier: GPL-2.0-or-later
"""A reason against enforcing."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Stop:
    """What enforcing would break. ``commands`` end that without harm, if there are any."""

    what: str
    remedy: str
    commands: tuple[tuple[str, ...], ...] = ()
