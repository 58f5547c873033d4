# SPDX-License-Identifier: GPL-2.0-or-later
"""Tools from PyPI, each in an environment of its own in the cache."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tools.lab import kernels
from tools.lab.machines.images import digest


def installed(name: str, wanted: tuple[str, ...]) -> Path:
    """Return the directory with the programs of these packages. Raises CalledProcessError if pip fails."""
    base = kernels.cache_dir() / name
    target = base / digest([wanted, sys.version])
    with kernels.locked(base / "lock", f"{name}: another run installs it, waiting"):
        if not (target / "complete").exists():
            print(f"{name}: installing {' and '.join(wanted)}, once", file=sys.stderr, flush=True)
            subprocess.run([sys.executable, "-m", "venv", "--clear", target], check=True)
            subprocess.run([target / "bin/pip", "-q", "install", "--disable-pip-version-check", *wanted], check=True)
            (target / "complete").touch()
    return target / "bin"
