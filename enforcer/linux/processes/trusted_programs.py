# SPDX-License-Identifier: GPL-2.0-or-later
"""The site's programs that the daemon runs as root: the trust check, and their environment."""

from __future__ import annotations

import os
import stat
from pathlib import Path

PREPARING = "ENFORCER_PREPARING"  # in the environment of a step, and of all that it starts: no rule has steps for those
PREPARED_FOR = "ENFORCER_PREPARED_FOR"  # in the environment of mount(8): the ``enforcer mount`` that has it prepared
SCOPE = "enforcer-prepare-"  # how the names of the scopes of steps begin


def untrusted_reason(program: str) -> str:
    """Return why root must not run this file, as a clause about it; "" if it may."""
    try:
        found = Path(program).stat()
    except OSError as error:
        return f"cannot be found: {error.strerror}"
    if not stat.S_ISREG(found.st_mode) or not os.access(program, os.X_OK):
        return "is not a program"
    if found.st_uid not in (0, os.geteuid()) or found.st_mode & 0o022:
        return "can be changed by users other than root"
    for path in Path(program), Path(program).resolve():
        for place in path.parents:
            mode = place.stat().st_mode
            # in a sticky directory nobody can replace it, but a program also loads what lies beside it
            if mode & stat.S_IWOTH and (place == path.parent or not mode & stat.S_ISVTX):
                return f"lies below {place}, which everybody may write to"
    return ""
