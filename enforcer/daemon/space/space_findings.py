# SPDX-License-Identifier: GPL-2.0-or-later
"""The findings of a full run directory, and of an audit log that loses records. Each lasts as long as its cause."""

from __future__ import annotations

from pathlib import Path
from shlex import quote

from enforcer.audit.writer import AuditLog
from enforcer.linux.files import disk_space
from enforcer.model.findings import Finding, finding


def run_dir_findings(run_dir: Path) -> list[Finding]:
    lack = disk_space.predict_space_error(run_dir)
    if lack is None:
        return []
    message = (
        f"{run_dir} has no room ({lack.strerror}): new leases may promise no takeover, and a daemon may not restart"
    )
    return [finding("run-full", "", message, _free_space_remedy(run_dir))]


def audit_log_findings(log: AuditLog, log_dir: Path) -> list[Finding]:
    if why := log.loss_reason():
        return [finding("audit-log-loses", "", f"the audit log loses records: {why}", _free_space_remedy(log_dir))]
    if log.is_overflowing:
        message = "the audit log loses records: it has filled two files since its last rotation"
        remedy = "end the flood that enforcer log shows, then: logrotate --force /etc/logrotate.d/mount-enforcer"
        return [finding("audit-log-loses", "", message, remedy)]
    return []


def _free_space_remedy(directory: Path) -> str:
    return f"make room there; to see what is full: df --output=target,pcent,ipcent {quote(str(directory))}"
