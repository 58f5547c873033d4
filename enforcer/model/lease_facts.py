# SPDX-License-Identifier: GPL-2.0-or-later
"""Bounds the facts that a lease keeps for people."""

from __future__ import annotations

from collections.abc import Mapping

MAX_FACTS = 16
MAX_FACT = 256  # characters


def trim_facts(facts: Mapping[str, str]) -> dict[str, str]:
    """Limit the number and length of facts, which come from other people's processes."""
    return {name[:MAX_FACT]: fact[:MAX_FACT] for name, fact in list(facts.items())[:MAX_FACTS]}
