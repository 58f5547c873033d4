# SPDX-License-Identifier: GPL-2.0-or-later
"""Find the loop devices that a stopped kubelet leaves on its raw block volumes.

The kubelet binds such a volume's device node to a path that ends with the pod's uid, and sets up a loop device on that
path (MapBlockVolume in pkg/volume/util/util.go). Nothing reads or writes through it, but it keeps the disk open, and so
its lease. At shutdown, systemd detaches loop devices only after the network and the daemons have gone.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from enforcer.linux.files.small_file import content

_BIND = re.compile(
    r"/plugins/kubernetes\.io[/~](?:csi/volumeDevices/[^/]+/dev|(?:iscsi|fc|rbd|local-volume)/volumeDevices/.+)"
    r"/(?P<uid>[0-9a-f]{8}-?(?:[0-9a-f]{4}-?){3}[0-9a-f]{12})$"
)


def find_loops(root: Path, *, ended_pods_only: bool) -> Iterator[tuple[str, str]]:
    """Yield the node and the file of each loop device of the kubelet. Raises nothing."""
    groups = None if ended_pods_only else ""
    for loop in sorted((root / "sys/block").glob("loop*")):
        with suppress(OSError):  # it has no file, or has just lost it
            file = os.fsdecode(content(f"{loop}/loop/backing_file").rstrip(b"\n").removesuffix(b" (deleted)"))
            if bind := _BIND.search(file):
                groups = _control_groups(root) if groups is None else groups
                if f"pod{bind['uid']}" not in groups:
                    yield f"/dev/{loop.name}", file


def _control_groups(root: Path) -> str:
    """Read the control groups of all processes.

    systemd's slices spell a uid with underscores, so these become hyphens.
    """
    found = set()
    for process in (root / "proc").glob("[0-9]*"):
        with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
            found.add(content(f"{process}/cgroup"))
    return os.fsdecode(b"".join(found)).replace("_", "-")
