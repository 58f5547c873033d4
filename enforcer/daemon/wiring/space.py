# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the reserves of the run and state directories, and the findings of a full filesystem."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from enforcer.daemon.space import directories, space_findings
from enforcer.daemon.wiring.core import Base
from enforcer.daemon.wiring.feature import Feature


def wire(base: Base) -> Feature:
    state_dir, log_dir = Path(base.settings.paths.state_dir), Path(base.settings.paths.log_dir)
    return Feature(
        findings=(
            partial(space_findings.run_dir_findings, base.run_dir),
            partial(space_findings.audit_log_findings, base.recorder.log, log_dir),
        ),
        early_loops=(
            partial(directories.keep_reserve, base.run_dir),
            partial(directories.keep_reserve, state_dir),
            partial(directories.create, state_dir),
            partial(directories.create, log_dir),
        ),
    )
