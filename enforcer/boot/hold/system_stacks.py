# SPDX-License-Identifier: GPL-2.0-or-later
"""The system's stacks, which are all that an initramfs with the hold starts.

``tools/shipped/hold/image`` finds them, and writes one line for each: ``lv GROUP/VOLUME``, ``lv GROUP``, ``md UUID`` or
``bcache UUID``.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterable
from pathlib import Path

from enforcer.boot.hold.md_settings import uuid_digits
from enforcer.linux.processes import priority

SCRIPT = "usr/lib/enforcer/image"  # on the node, and in each image that has the hold
IN_IMAGE = "etc/enforcer-system"
Names = frozenset[str]  # such lines, with the UUIDs as bare digits
_CMDLINE_KINDS = {"rd.lvm.lv": "lv", "rd.lvm.vg": "lv", "rd.md.uuid": "md"}
_TIMEOUT_S = 60


def name(kind: str, value: str) -> str:
    return f"{kind} {value if kind == 'lv' else uuid_digits(value)}"


def parse(text: str) -> Names:
    """Read a list, and leave out all other kinds of lines."""
    rows = (line.split() for line in text.splitlines())
    return frozenset(name(row[0], row[1]) for row in rows if len(row) > 1 and row[0] in ("lv", "md", "bcache"))


def from_cmdline(switches: Iterable[str]) -> Names:
    """Find the stacks that a kernel command line names. dracut waits for them."""
    words = (word.partition("=") for word in switches)
    return frozenset(name(_CMDLINE_KINDS[key], value) for key, _, value in words if key in _CMDLINE_KINDS and value)


def running(root: Path) -> Names | None:
    """Ask the script for the stacks of the running system. Returns None if its devices are unknown."""
    variables = {"PATH": f"{os.defpath}:/usr/sbin:/sbin", **({} if root == Path("/") else {"ENFORCER_ROOT": str(root)})}
    try:
        with priority.normal_priority():
            command = ["/bin/sh", str(root / SCRIPT), "list"]
            done = subprocess.run(
                command, env=variables, input=b"", capture_output=True, timeout=_TIMEOUT_S, check=True
            )
    except (OSError, subprocess.SubprocessError):
        return None
    return parse(os.fsdecode(done.stdout))


def includes(listed: Names, wanted: str) -> bool:
    """Return True if a list lets a stack start.

    A group stands for all its volumes.
    """
    return wanted in listed or wanted.partition("/")[0] in listed
