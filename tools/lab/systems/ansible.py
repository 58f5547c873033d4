# SPDX-License-Identifier: GPL-2.0-or-later
"""Ansible and its linter, in an environment of their own in the cache.

In /usr they would make every image of the guests anew, and in .venv every ``make unit`` would download them.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from tools.lab.environments import installed
from tools.lab.machines.images import CHECKOUT

PROJECT = CHECKOUT / "tools/rollout/ansible"
_WANTED = ("ansible-core==2.19.15", "ansible-lint==26.11.0")  # exact: a newer linter finds new faults in old files


def run(place: Path, *command: str) -> subprocess.CompletedProcess[str]:
    """Run one of Ansible's programs in ``place``, which gets all that it writes. ``stdout`` has both outputs.

    ``LAB_ANSIBLE`` names a directory with the programs of another version. Raises CalledProcessError if pip fails.
    """
    programs = os.environ.get("LAB_ANSIBLE") or installed("ansible", _WANTED)
    environment = {"PATH": f"{programs}:/usr/bin:/bin", "HOME": str(place), "LC_ALL": "C.UTF-8", "NO_COLOR": "1"}
    return subprocess.run(
        command,
        cwd=place,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
