# SPDX-License-Identifier: GPL-2.0-or-later
"""The view of ``status --cluster``: one row for each node, who holds what, then the findings."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping

from rich.console import RenderableType
from rich.text import Text

from enforcer.audit.sentence import localize_times
from enforcer.cli.views import finding_lines
from enforcer.cli.views.narrow_table import NarrowTable
from enforcer.cli.views.render import cell
from enforcer.cli.views.use_table import use_table
from enforcer.health import answers
from enforcer.util.json_fields import mapping, mappings, number, text
from enforcer.util.plural import counted

Facts = Mapping[str, object]
_HEADER = ("node", "health", "version", "gate", "mode", "policy", "ttl", "LUNs")
_MAX_SILENT_NODES, _MAX_USES = 5, 20
_HEALTH_STYLES = {"ok": "green", "unknown": "yellow", "warning": "bold yellow", "critical": "bold red"}
_ORDER = {health: place for place, health in enumerate(_HEALTH_STYLES)}


def render(data: Facts) -> list[RenderableType]:
    """Render the cluster's status. Unhealthy nodes come last, so that they do not scroll away."""
    nodes = sorted(mappings(data, "nodes"), key=lambda node: _ORDER.get(text(node, "health"), 1))
    usual = {key: _most_common(nodes, key) for key in ("version", "policy_digest", "ttl_s")}
    found: list[RenderableType] = [NarrowTable(_HEADER, [_row(node, usual) for node in nodes])]
    found += [*_silent_node_lines(data), *_uses(data)]
    lines = [cell(message, style, 4096) for message, style in finding_lines.lines(answers.cluster_findings(data))]
    if error := text(data, "trouble", 1024):
        lines.append(cell(f"! only this node is shown, the store did not answer: {error}", "bold red"))
    return [*found, Text(""), *lines] if lines else found


def _silent_node_lines(data: Facts) -> Iterator[Text]:
    silent = [node for node in mappings(data, "nodes") if "last_heard" in node]
    silent.sort(key=lambda node: text(node, "last_heard"), reverse=True)
    for node in silent[:_MAX_SILENT_NODES]:
        last_heard = text(node, "last_heard")
        unknown = f"was not heard here since enforcerd started at {text(data, 'listening_since')}"
        yield cell(
            f"{text(node, 'node')} "
            f"{localize_times(f'was last heard at {last_heard} or earlier' if last_heard else unknown)}"
        )
    if more := len(silent[_MAX_SILENT_NODES:]):
        yield cell(f"and {more} more, which --json lists")


def _uses(data: Facts) -> Iterator[RenderableType]:
    # A daemon of 0.6.0 sends neither ``holder`` nor ``facts``.
    leases = [
        {"holder": {"node": each.get("node")}, "facts": {"comm": each.get("use")}, **each}
        for each in mappings(data, "leases")
    ]
    if table := use_table({**data, "leases": leases}, limit=_MAX_USES):
        yield from (Text(""), *table)
    if more := number(data, "more_leases"):
        yield cell(f"{counted(more, 'further lease is', 'further leases are')} not counted here")


def _most_common(nodes: list[Facts], key: str) -> str:
    return Counter(str(node.get(key)) for node in nodes).most_common(1)[0][0] if nodes else ""


def _row(node: Facts, usual: Mapping[str, str]) -> list[Text]:
    def outlier_style(key: str) -> str:
        return "" if str(node.get(key)) == usual[key] else "yellow"

    health = text(node, "health")
    gate = "removed" if node.get("removed") is True else text(node, "gate")
    ttl_s = node.get("ttl_s")
    guarded = mapping(node, "guarded")
    mode = _mode(node)
    return [
        cell(text(node, "node")),
        cell(health if node.get("live") is True else "silent", _HEALTH_STYLES.get(health, "")),
        cell(text(node, "version") or "?", outlier_style("version")),
        cell("?" if gate == "unknown" else gate, "" if gate == "on" else "yellow"),
        cell(mode, "" if mode in ("enforce", "idle") else "yellow"),
        cell(text(node, "policy_digest")[:8] or "?", outlier_style("policy_digest")),
        cell(f"{ttl_s:g}s" if isinstance(ttl_s, int | float) else "-", outlier_style("ttl_s")),
        cell(number(guarded, "enforce") + number(guarded, "audit") if guarded else "?"),
    ]


def _mode(node: Facts) -> str:
    """Sum up the daemon's mode and its policy in one word."""
    guarded = mapping(node, "guarded")
    if not guarded:
        return "?"
    if text(node, "gate") == "off":
        return "-"
    if text(node, "mode") != "enforce" or (number(guarded, "audit") and not number(guarded, "enforce")):
        return "audit"
    return "mixed" if number(guarded, "audit") else "enforce" if number(guarded, "enforce") else "idle"
