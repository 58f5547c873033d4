# SPDX-License-Identifier: GPL-2.0-or-later
"""A made-up machine for each test, bare or with LUNs."""

from __future__ import annotations

from pathlib import Path

import pytest
from lab_machine import three_luns

from tools.rig.machine import Machine


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path / "root")


@pytest.fixture
def san(machine: Machine) -> Machine:
    return three_luns(machine)
