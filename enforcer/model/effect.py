# SPDX-License-Identifier: GPL-2.0-or-later
"""The effect of a verdict.

It has a file of its own, because a help text names the choices and needs no more of the model.
"""

from __future__ import annotations

from enum import StrEnum


class Effect(StrEnum):
    """The effect of a verdict on the caller."""

    PERMIT = "permit"
    REFUSE = "refuse"
    WOULD_REFUSE = "would-refuse"  # a rule in mode audit
