# SPDX-License-Identifier: GPL-2.0-or-later
"""The ``python -m tools...`` commands that a release has documented still start."""

from __future__ import annotations

import importlib
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
OPTIONS = {
    "bench": "--json --kernel --no-curves --no-machines --only",
    "chaos": "--list --pair --proofs --san --seed --steps",
    "lab.kernels": "--refresh",
    "model": "--break",
    "mutants": "--list",
    "packaging": "deb rpm",
    "path_length": "--time",
    "run": "",
    "simulation": "--mutant --no-shrink --seeds",
    "test": "--list newest-python",
}
# These have no --help: they would begin their work.
WITHOUT_HELP = (
    *("draw.__main__", "lab.check", "lab.day", "lab.debian_etcd", "lab.prerequisites", "lab.zfs"),
    *("scaling.dead_luns", "scaling.first_uses", "scaling.kubernetes_fleet", "scaling.views", "scaling.volumes"),
    "site.findings",
)


@pytest.mark.parametrize("name", OPTIONS)
def test_a_documented_command_starts_and_offers_its_options(name: str) -> None:
    done = subprocess.run([sys.executable, "-m", f"tools.{name}", "--help"], cwd=ROOT, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith("usage: ")
    assert [option for option in OPTIONS[name].split() if option not in done.stdout] == []


@pytest.mark.parametrize("name", WITHOUT_HELP)
def test_a_documented_command_without_options_loads(name: str) -> None:
    assert importlib.import_module(f"tools.{name}").__file__, "a folder alone is no command"
