# SPDX-License-Identifier: GPL-2.0-or-later
"""Former node names of the current boot.

A store keeps a fencing fact by name and boot id. The boot may not have seen that fact yet when it takes a new name, so
it searches for such facts under all its names.
"""

from __future__ import annotations

import json
from pathlib import Path

from enforcer.linux.files import atomic_file

_FILE = "former-names.json"  # in the run directory


def former_names(run_dir: Path) -> tuple[str, ...]:
    """List the former names of this boot.

    The present name is among them if the boot has returned to it.
    """
    try:
        return tuple(map(str, json.loads((run_dir / _FILE).read_bytes())))
    except (OSError, ValueError, TypeError):
        return ()


def add_former_name(run_dir: Path, name: str) -> None:
    """Record a name as former, before the terms get another one.

    Raises OSError.
    """
    atomic_file.write(run_dir / _FILE, json.dumps(sorted({*former_names(run_dir), name})) + "\n")
