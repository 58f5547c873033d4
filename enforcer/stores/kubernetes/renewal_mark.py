# SPDX-License-Identifier: GPL-2.0-or-later
"""The keeper's last renewal, as this node remembers it.

A store that shows an earlier one went back in time.

The keeper writes the mark to the run directory for the daemon, and to the state directory for the next boot.
"""

from __future__ import annotations

import json
from pathlib import Path
from shlex import quote
from typing import NamedTuple

from enforcer.linux.files import atomic_file
from enforcer.stores.kubernetes.objects import number, text
from enforcer.util.errors import StoreUnavailable

FILE = "kubernetes-mark.json"


class RenewalMark(NamedTuple):
    """The keeper's last renewal.

    The times are of the boot clock, and mean nothing in another boot.
    """

    owner: str = ""  # the node and its cluster; the mark of another one says nothing
    beat: int = 0
    excused: str = ""  # the id of the last stop that has explained a lower beat
    since_ns: int = 0  # the keeper has reached the store without a gap since then
    reached_ns: int = 0


def read_mark(directory: Path) -> RenewalMark:
    """Read the mark; an empty one if there is none. Raises StoreUnavailable."""
    path = directory / FILE
    try:
        body = json.loads(path.read_bytes())
        times = number(body["since_ns"]), number(body["reached_ns"])
        return RenewalMark(text(body["owner"]), number(body["beat"]), text(body["excused"]), *times)
    except (FileNotFoundError, NotADirectoryError):
        return RenewalMark()
    except (OSError, ValueError, KeyError, TypeError, RecursionError) as error:
        hint = f"if the cluster's etcd was not restored: rm {quote(str(path))}"
        raise StoreUnavailable(f"{path} cannot be read: {error}", hint=hint) from None


def write_mark(directory: Path, mark: RenewalMark, *, durable: bool = False) -> None:
    """Replace the mark. Raises OSError."""
    directory.mkdir(parents=True, exist_ok=True, mode=0o750)
    atomic_file.write(directory / FILE, json.dumps({"version": 1, **mark._asdict()}) + "\n", durable=durable)
