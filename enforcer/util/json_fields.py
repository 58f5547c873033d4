# SPDX-License-Identifier: GPL-2.0-or-later
"""Read JSON fields leniently: a missing or mistyped value is an empty one.

It is for JSON that another version, or somebody else, wrote.

Every string comes out escaped, so that what was read this way may be shown.
"""

from __future__ import annotations

from collections.abc import Mapping

from enforcer.util.escape import NAME_LIMIT, for_terminal


def text(raw: Mapping[str, object], key: str, limit: int = NAME_LIMIT) -> str:
    """Return a string, escaped; empty for any other type."""
    value = raw.get(key)
    if not isinstance(value, str):
        return ""
    # The first question of for_terminal, asked here: a log has thirty strings in each of a million records.
    return value if len(value) <= limit and value.isprintable() else for_terminal(value, limit)


def number(raw: Mapping[str, object], key: str) -> int:
    """Return an integer; 0 for any other type."""
    value = raw.get(key)
    return value if isinstance(value, int) and not isinstance(value, bool) else 0


def mapping(raw: Mapping[str, object], key: str) -> Mapping[str, object]:
    """Return an object; an empty one for any other type."""
    value = raw.get(key)
    return {str(k): v for k, v in value.items()} if isinstance(value, dict) else {}


def texts(raw: Mapping[str, object], key: str) -> tuple[str, ...]:
    """Return the strings of an array, escaped."""
    value = raw.get(key)
    return tuple(for_terminal(v) for v in value if isinstance(v, str)) if isinstance(value, list) else ()


def mappings(raw: Mapping[str, object], key: str) -> tuple[Mapping[str, object], ...]:
    """Return the objects of an array."""
    value = raw.get(key)
    return tuple(v for v in value if isinstance(v, dict)) if isinstance(value, list) else ()
