# SPDX-License-Identifier: GPL-2.0-or-later
"""Check if the daemon's answer to ``who`` can show that nobody holds a disk."""

from __future__ import annotations

from collections.abc import Mapping

from enforcer.util.json_fields import mapping, mappings, text


def uncertainty_reason(who: Mapping[str, object]) -> str:
    """Return the reason why a disk without a lease may be held nevertheless, or "".

    An older daemon only reports ``error``. The store can also fail later, when it is asked for the layers.
    """
    answers = (who, *(mapping(each, "store") for each in mappings(who, "layers")))
    error = next(filter(None, (text(each, "trouble", 1024) for each in answers)), "")
    return text(who, "doubt", 1024) or (f"the store did not answer: {error}" if error else "")
