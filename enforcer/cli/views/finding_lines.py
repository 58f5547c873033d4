# SPDX-License-Identifier: GPL-2.0-or-later
"""Findings as lines of text: a few for each code, each with its remedy."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import groupby

from enforcer.model.findings import Finding, Severity

_MAX_PER_CODE = 5  # of one code
_STYLES = {Severity.CRITICAL: "bold red", Severity.WARNING: "bold yellow", Severity.INFO: ""}


def line(found: Finding) -> str:
    return f"{found.message} [{found.code}{', accepted' if found.accepted else ''}]"


def lines(found: Iterable[Finding]) -> Iterator[tuple[str, str]]:
    """Yield each line with its style. The findings must be sorted by code, and escaped."""
    for (code, accepted), group in groupby(found, key=lambda each: (each.code, each.accepted)):
        alike = [*group]
        style = "dim" if accepted else _STYLES[alike[0].severity]
        shown = alike[:_MAX_PER_CODE]
        for index, each in enumerate(shown):
            yield f"! {line(each)}", style
            last = index == len(shown) - 1
            if last and len(alike) > _MAX_PER_CODE:
                yield f"! and {len(alike) - _MAX_PER_CODE} more, which --json lists [{code}]", style
            if not accepted and (last or shown[index + 1].remedy != each.remedy):
                yield f"  remedy: {each.remedy}", ""
