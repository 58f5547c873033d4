# SPDX-License-Identifier: GPL-2.0-or-later
"""Asks a sanlock daemon for what lvmlockd asks of it, and times that. LVM's own work is left out.

lvmlockd has one thread and one connection for a group. It takes the volumes' leases one after the other, while the
command holds the group's lease shared.

This is a script for the system's Python, which has sanlock's own binding. Its arguments are an empty disk and a number
of volumes. It answers each line ``take N`` or ``release N`` with the seconds for the first N volumes.
"""

from __future__ import annotations

import importlib
import sys
import time

_SPACE = b"group"
_MIB = 1 << 20
_IO_TIMEOUT_S = 1  # for a quick join; a free lease does not wait for it


def main(disk: str, count: int) -> None:
    """Format the disk, join, say "ready", and serve the standard input."""
    sanlock = importlib.import_module("sanlock")
    group, *volumes = ((_SPACE, b"lease-%d" % n, [(disk, (1 + n) * _MIB)]) for n in range(1 + count))
    sanlock.write_lockspace(_SPACE, disk, iotimeout=_IO_TIMEOUT_S)
    for lease in (group, *volumes):
        sanlock.write_resource(*lease)
    sanlock.add_lockspace(_SPACE, 1, disk, iotimeout=_IO_TIMEOUT_S)
    connection = sanlock.register()
    print("ready", flush=True)
    for verb, number in map(str.split, sys.stdin):
        began = time.perf_counter()
        if verb == "take":
            sanlock.acquire(*group, slkfd=connection, shared=True)
            for lease in volumes[: int(number)]:
                sanlock.acquire(*lease, slkfd=connection)
            sanlock.release(*group, slkfd=connection)
        else:
            for lease in volumes[: int(number)]:
                sanlock.release(*lease, slkfd=connection)
        print(time.perf_counter() - began, flush=True)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
