# SPDX-License-Identifier: GPL-2.0-or-later
"""The screen of ``enforcer status`` below its verdict: the findings, the nodes, and who holds what."""

from __future__ import annotations

from collections.abc import Mapping

from rich.console import RenderableType
from rich.text import Text

from enforcer.cli.uncertainty import uncertainty_reason
from enforcer.cli.views import finding_lines, status_grid
from enforcer.cli.views.render import cell
from enforcer.cli.views.use_table import use_table
from enforcer.health import answers

Answer = Mapping[str, object]
_MAX_USES = 10  # so that the verdict of a healthy node stays on a screen of 24 lines


def render(status: Answer, who: Answer, *, verbose: bool, counters: bool) -> list[RenderableType]:
    """Render the screen from the daemon's answers to these two verbs. ``who`` is empty if the store is unreachable."""
    findings = [cell(line, style, 4096) for line, style in finding_lines.lines(answers.findings(status))]
    grid = status_grid.render(status, who, verbose=verbose, counters=counters)
    return [*findings, Text(""), grid, Text(""), *_holders(who)]


def _holders(who: Answer) -> list[RenderableType]:
    uses = use_table(who, limit=_MAX_USES)
    if why := uncertainty_reason(who) if who else "the store is not reachable":
        return [*uses, cell(f"Who holds what is not known: {why}", "yellow")]
    return uses or [cell("No disk is leased.", "dim")]
