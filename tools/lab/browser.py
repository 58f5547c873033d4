# SPDX-License-Identifier: GPL-2.0-or-later
"""Headless Chromium on local files. As root it runs in a network namespace that leads nowhere."""

from __future__ import annotations

import os
import subprocess
import tempfile
from pathlib import Path

DARK = "--blink-settings=preferredColorScheme=0"
_QUIET = (
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking"),
    *("--disable-component-update", "--disable-sync", "--hide-scrollbars", "--allow-file-access-from-files"),
    "--host-resolver-rules=MAP * ~NOTFOUND",
)


def frame(file: Path, width: int, height: int) -> str:
    """HTML that shows a page at this size, in pixels: the browser's own window cannot be as narrow as a phone."""
    return f'<iframe src="{file.as_uri()}" width={width} height={height}></iframe>'


def run(file: Path, *options: str) -> str:
    """What it prints. Raises CalledProcessError, TimeoutExpired."""
    program = ("unshare", "--net", "chromium", "--no-sandbox") if os.geteuid() == 0 else ("chromium",)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        words = [*program, *_QUIET, f"--user-data-dir={profile}", *options, file.as_uri()]
        return subprocess.run(words, check=True, capture_output=True, text=True, timeout=240).stdout
