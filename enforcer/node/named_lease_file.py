# SPDX-License-Identifier: GPL-2.0-or-later
"""``named.json`` in the run directory lists this node's leases that are for a name, not a disk.

enforcerd writes an entry before it asks the store, and removes it after the lease is released. So the next enforcerd
knows whose leases these are, and the revoker which control groups have to be gone when the session is over.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from enforcer.node.run_files import write

NAMED = "named.json"


@dataclass(frozen=True, slots=True)
class NamedLeaseEntry:
    """One named lease that is held or was asked for."""

    name: str
    token: int = 0  # 0: not granted yet
    pid: int = 0  # the process that it ends with; 0: it stays until somebody releases it
    began: int = 0  # when that process began, in clock ticks after the boot
    group: str = ""  # the control group of its command, if it has one
    promised: bool = False  # the store has on record that the group ends by itself


def write_named(run_dir: Path, leases: tuple[NamedLeaseEntry, ...]) -> None:
    """Write the list of named leases. Raises OSError."""
    write(run_dir / NAMED, [asdict(lease) for lease in leases])


def read_named(run_dir: Path) -> tuple[NamedLeaseEntry, ...]:
    """Read the list of named leases. Raises ValueError, OSError."""
    try:
        return tuple(
            NamedLeaseEntry(
                str(body["name"]),
                int(body["token"]),
                int(body["pid"]),
                int(body["began"]),
                str(body["group"]),
                bool(body["promised"]),
            )
            for body in json.loads((run_dir / NAMED).read_text())
        )
    except FileNotFoundError:
        return ()
    except (KeyError, TypeError) as error:
        raise ValueError(f"{run_dir / NAMED} is damaged: {error!r}") from None
