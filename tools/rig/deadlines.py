# SPDX-License-Identifier: GPL-2.0-or-later
"""The deadline of a real keeper, for a fake gate."""

from __future__ import annotations

from pathlib import Path

from enforcer.kernel import abi
from enforcer.node.run_files import read_deadline
from tools.rig.tables import DictTable


class Deadlines(DictTable):
    """The kernel's table, from what the keeper tells the revoker at the same time."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir

    def get(self, _key: int | bytes, _default: object = None) -> abi.DeadlineEntry:
        told = read_deadline(self._run_dir)
        return abi.DeadlineEntry(deadline_ns=told.stop_ns if told else 0)
