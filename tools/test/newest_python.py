# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs suites on the newest Python. Debian's is years older, so micromamba fetches it from conda-forge."""

from __future__ import annotations

import os
import subprocess
import zlib
from collections.abc import Sequence
from dataclasses import replace

from tools.lab import kernels
from tools.test.children import ROOT, Terminal
from tools.test.suites import Counts, Suite

VARIABLE = "LAB_PYTHON"
_AT_LEAST = "3.15"  # a mirror that lags must not make an older one pass for the newest


def _output(*command: str) -> str:
    return subprocess.run(
        command, cwd=ROOT, check=True, text=True, stdin=subprocess.DEVNULL, capture_output=True
    ).stdout.strip()


def _interpreter() -> str:
    """Install it anew each time, so that a new release of Python is tried without a change here."""
    if named := os.environ.get(VARIABLE):
        return named
    prefix = kernels.cache_dir() / "python-newest"
    source = ("--override-channels", "--channel=conda-forge")
    _output("micromamba", "create", "--yes", "--quiet", f"--prefix={prefix}", *source, f"python>={_AT_LEAST}")
    return str(prefix / "bin/python3")


def _environment(terminal: Terminal) -> str:
    """Return the interpreter of an environment with all that the tests need. Raises OSError, CalledProcessError."""
    python = _interpreter()
    version = _output(python, "-V")
    terminal.say(f"  {version}")
    place = f".cache-python/{zlib.crc32(f'{python} {version}'.encode())}"
    _output("make", f"PYTHON={python}", f"VENV={place}", f"{place}/tests")
    return str(ROOT / place / "bin/python")


def on_newest_python(*suites: Suite) -> Suite:
    """Join suites into one that runs there. It is never recorded, because the interpreter is no input of the record."""

    def suite(terminal: Terminal, more: Sequence[str]) -> Counts:
        try:
            there = replace(terminal, python=_environment(terminal), recorded="")
        except (OSError, subprocess.CalledProcessError) as error:
            said = error.stderr.strip()[-500:] if isinstance(error, subprocess.CalledProcessError) else error
            why = f"cannot set up the newest Python ({said}): install micromamba, or set {VARIABLE} to an interpreter"
            terminal.say(f"  {why}")
            return Counts(0, (why,))
        found = [each(there, more) for each in suites]
        return Counts(
            sum(each.passed for each in found),
            tuple(name for each in found for name in each.failed),
            tuple(name for each in found for name in each.skipped),
        )

    return suite
