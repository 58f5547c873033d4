# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the findings in a daemon's answer."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from enforcer.health import own
from enforcer.model.findings import BETWEEN_NODES, Finding, Severity, finding, some
from enforcer.util.json_fields import mappings, text, texts


def findings(status: Mapping[str, object]) -> list[Finding]:
    """Return them in the order of their urgency. All texts are escaped."""
    if "findings" not in status:
        return [finding("daemon-older")]  # no findings would read as a healthy node
    return [_one(each) for each in mappings(status, "findings")]


def with_nodes(cluster: Mapping[str, object]) -> list[Finding]:
    """Read the answer to ``cluster-status``. A finding that several nodes have comes once, with their names."""
    nodes: dict[Finding, list[str]] = {}
    for each in mappings(cluster, "findings"):
        nodes.setdefault(_one(each), []).append(text(each, "node"))
    return [
        found
        if found.code in (*BETWEEN_NODES, "stranded")
        else replace(found, message=f"{some(names)}: {found.message}")
        for found, names in nodes.items()
    ]


def _one(told: Mapping[str, object]) -> Finding:
    """Undo ``Finding.as_json``. A severity of a later version counts as a warning."""
    return Finding(
        text(told, "code"),
        next((each for each in Severity if each == told.get("severity")), Severity.WARNING),
        text(told, "subject"),
        text(told, "message", 2 * own.SENTENCE),
        text(told, "remedy", own.SENTENCE),
        told.get("accepted") is True,
        texts(told, "disks"),
    )
