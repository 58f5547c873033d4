# SPDX-License-Identifier: GPL-2.0-or-later
"""Builds an audit log that sends nothing to this machine's journal."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from enforcer.audit.journal import Journal
from enforcer.audit.record import Origin
from enforcer.audit.writer import AuditLog


def lab_audit_log(path: Path, origin: Origin, **options: Any) -> AuditLog:
    """Open the log of a node on which no journal listens."""
    return AuditLog(path, origin, journal=Journal(path.with_name("no-journal")), **options)
