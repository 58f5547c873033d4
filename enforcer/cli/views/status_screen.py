# SPDX-License-Identifier: GPL-2.0-or-later
"""The screen of ``enforcer status`` below its verdict: the findings, the nodes, and who holds what."""

from __future__ import annotations

from collections.abc import Container, Mapping

from rich.console import RenderableType
from rich.text import Text

from enforcer.cli.uncertainty import uncertainty_reason
from enforcer.cli.views import finding_lines, status_grid
from enforcer.cli.views.render import cell
from enforcer.cli.views.use_table import use_table
from enforcer.health import answers, stranded
from enforcer.model.lease import Liveness
from enforcer.util.json_fields import mapping, mappings, text

Answer = Mapping[str, object]
_MAX_USES = 10  # so that the verdict of a healthy node stays on a screen of 24 lines
_NO_LEASES = {"sqlite": "This node has leased no disk.", "kubernetes": "No disk of this node is leased."}


def render(status: Answer, who: Answer, *, verbose: bool, counters: bool) -> list[RenderableType]:
    """Render the screen from the daemon's answers to these two verbs. ``who`` is empty if the store is unreachable."""
    findings = [cell(line, style, 4096) for line, style in finding_lines.lines(answers.findings(status))]
    grid = status_grid.render(status, who, verbose=verbose, counters=counters)
    return [*findings, Text(""), grid, Text(""), *_holders(status, who)]


def _holders(status: Answer, who: Answer) -> list[RenderableType]:
    store = text(mapping(status, "store"), "kind")
    if store == "kubernetes":
        silent = status_grid.reported_silent(status)
        who = who and {**who, "leases": [_with_known_liveness(each, silent) for each in mappings(who, "leases")]}
    uses = use_table(who, limit=_MAX_USES)
    if why := uncertainty_reason(who) if who else "the store is not reachable":
        return [*uses, cell(f"Who holds what is not known: {why}", "yellow")]
    return uses or [cell(_NO_LEASES.get(store, "No disk is leased."), "dim")]


def _with_known_liveness(lease: Answer, silent: Container[str]) -> Answer:
    """Correct a lease on Kubernetes, whose holder counts as live until this node has watched it."""
    if text(lease, "liveness") != Liveness.LIVE or text(mapping(lease, "holder"), "node") not in silent:
        return lease
    return {**lease, "liveness": str(stranded.liveness_of_silent_holder(text(lease, "mode")))}
