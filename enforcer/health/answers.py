# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the findings in a daemon's answer."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from enforcer.health import own
from enforcer.model.findings import BETWEEN_NODES, Finding, Severity, finding, format_names
from enforcer.util.json_fields import mappings, text, texts


def findings(status: Mapping[str, object]) -> list[Finding]:
    """Return the findings of a status, most urgent first. All texts are escaped."""
    if "findings" not in status:
        return [finding("daemon-older")]  # no findings would read as a healthy node
    return [_parse_finding(each) for each in mappings(status, "findings")]


def cluster_findings(cluster: Mapping[str, object]) -> list[Finding]:
    """Read the answer to ``cluster-status``. A finding of several nodes comes once, with their names."""
    nodes: dict[Finding, list[str]] = {}
    for each in mappings(cluster, "findings"):
        nodes.setdefault(_parse_finding(each), []).append(text(each, "node"))
    return [
        found
        if found.code in (*BETWEEN_NODES, "stranded")
        else replace(found, message=f"{format_names(names)}: {found.message}")
        for found, names in nodes.items()
    ]


def _parse_finding(raw: Mapping[str, object]) -> Finding:
    """Parse the output of ``Finding.as_json``. A severity of a later version counts as a warning."""
    return Finding(
        text(raw, "code"),
        next((each for each in Severity if each == raw.get("severity")), Severity.WARNING),
        text(raw, "subject"),
        text(raw, "message", 2 * own.MAX_MESSAGE_CHARS),
        text(raw, "remedy", own.MAX_MESSAGE_CHARS),
        raw.get("accepted") is True,
        texts(raw, "disks"),
    )
