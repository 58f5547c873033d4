# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer status --cluster``: one row for each node, who holds what, then the findings."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping

from rich.console import RenderableType
from rich.text import Text

from enforcer.audit.sentence import in_zone
from enforcer.cli.views import finding_lines
from enforcer.cli.views.narrow import NarrowTable
from enforcer.cli.views.render import cell, liveness_cell
from enforcer.health import answers
from enforcer.util.json_fields import mapping, mappings, number, text

Facts = Mapping[str, object]
_HEADER = ("node", "health", "version", "gate", "mode", "policy", "ttl", "LUNs")
_MOST_SILENT, _MOST_LEASES = 5, 20
_HEALTH = {"ok": "green", "unknown": "yellow", "warning": "bold yellow", "critical": "bold red"}
_ORDER = {health: place for place, health in enumerate(_HEALTH)}


def drawn(data: Facts) -> list[RenderableType]:
    """The nodes in trouble come last, where the eye ends, so that they do not scroll away."""
    nodes = sorted(mappings(data, "nodes"), key=lambda node: _ORDER.get(text(node, "health"), 1))
    usual = {key: _most_common(nodes, key) for key in ("version", "policy_digest", "ttl_s")}
    found: list[RenderableType] = [NarrowTable(_HEADER, [_row(node, usual) for node in nodes])]
    found += [*_silences(data), *_leases(data)]
    lines = [cell(said, style, 4096) for said, style in finding_lines.lines(answers.with_nodes(data))]
    if trouble := text(data, "trouble", 1024):
        lines.append(cell(f"! only this node is shown, the store did not answer: {trouble}", "bold red"))
    return [*found, Text(""), *lines] if lines else found


def _silences(data: Facts) -> Iterator[Text]:
    silent = [node for node in mappings(data, "nodes") if "last_heard" in node]
    silent.sort(key=lambda node: text(node, "last_heard"), reverse=True)
    for node in silent[:_MOST_SILENT]:
        heard = text(node, "last_heard")
        unknown = f"was not heard here since enforcerd started at {text(data, 'listening_since')}"
        yield cell(f"{text(node, 'node')} {in_zone(f'was last heard at {heard} or earlier' if heard else unknown)}")
    if more := len(silent[_MOST_SILENT:]):
        yield cell(f"and {more} more, which --json lists")


def _leases(data: Facts) -> Iterator[RenderableType]:
    leases = mappings(data, "leases")
    rows = [
        (cell(text(each, "resource")), cell(text(each, "node")), liveness_cell(each), cell(text(each, "use")))
        for each in leases[:_MOST_LEASES]
    ]
    if rows:
        yield from (Text(""), NarrowTable(("lease", "holder", "liveness", "use"), rows))
    if more := len(leases) - len(rows) + number(data, "more_leases"):
        yield cell(f"and {more} more, which enforcer who lists")


def _most_common(nodes: list[Facts], key: str) -> str:
    return Counter(str(node.get(key)) for node in nodes).most_common(1)[0][0] if nodes else ""


def _row(node: Facts, usual: Mapping[str, str]) -> list[Text]:
    def odd(key: str) -> str:
        return "" if str(node.get(key)) == usual[key] else "yellow"

    health = text(node, "health")
    gate = "removed" if node.get("removed") is True else text(node, "gate")
    ttl_s = node.get("ttl_s")
    guarded = mapping(node, "guarded")
    mode = _mode(node)
    return [
        cell(text(node, "node")),
        cell(health if node.get("live") is True else "silent", _HEALTH.get(health, "")),
        cell(text(node, "version") or "?", odd("version")),
        cell("?" if gate == "unknown" else gate, "" if gate == "on" else "yellow"),
        cell(mode, "" if mode in ("enforce", "idle") else "yellow"),
        cell(text(node, "policy_digest")[:8] or "?", odd("policy_digest")),
        cell(f"{ttl_s:g}s" if isinstance(ttl_s, int | float) else "-", odd("ttl_s")),
        cell(number(guarded, "enforce") + number(guarded, "audit") if guarded else "?"),
    ]


def _mode(node: Facts) -> str:
    """Say in one word what the daemon's mode and its policy come to."""
    guarded = mapping(node, "guarded")
    if not guarded:
        return "?"
    if text(node, "gate") == "off":
        return "-"
    if text(node, "mode") != "enforce" or (number(guarded, "audit") and not number(guarded, "enforce")):
        return "audit"
    return "mixed" if number(guarded, "audit") else "enforce" if number(guarded, "enforce") else "idle"
