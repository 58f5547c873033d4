# SPDX-License-Identifier: GPL-2.0-or-later
"""What still works on a real tmpfs that has no pages or no inodes left."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import lab_full_tmpfs
import pytest
from lab_full_tmpfs import ALONE

pytestmark = pytest.mark.skipif(subprocess.call([*ALONE, "true"]) != 0, reason="needs a mount namespace")
SCENES = ("reserve_serves", "a_link_is_no_reserve", "promises_are_withdrawn", "it_is_enlarged")
CASES = [(scene, lacking) for scene in SCENES for lacking in ("pages", "inodes")]


@pytest.mark.parametrize(("scene", "lacking"), [*CASES, ("too_large_a_file_leaves_the_reserve", "pages")])
def test_on_a_full_tmpfs(tmp_path: Path, scene: str, lacking: str) -> None:
    subprocess.run([*ALONE, sys.executable, lab_full_tmpfs.__file__, scene, tmp_path, lacking], check=True)
