# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps services out of the empty mount points of the lines that wait. It is part of the generator's early copy."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from enforcer._next_boot.tables import Line


def guard(waiting: Sequence[Line], users: Mapping[str, Sequence[str]], normal: Path) -> None:
    """Write the units for these lines. Raises OSError."""
