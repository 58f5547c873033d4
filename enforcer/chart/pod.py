# SPDX-License-Identifier: GPL-2.0-or-later
"""The process of the pod. It starts each visit, reports readiness, and otherwise sleeps.

It mounts nothing of the host: a copy of a volume's mount in this container would keep that volume's lease.
"""

from __future__ import annotations

import ctypes
import enum
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from enforcer.chart import places

_VALUES = Path("/pod/values/values.json")
_READY = Path("/pod/state/ready")
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_CLONE_NEWNS = 0x20000
_FIRST_PAUSE_S = 15
_MAX_PAUSE_S = 300
_REMINDER_S = 1800  # an API server forgets an Event after an hour


class NextStep(enum.IntEnum):
    """The exit code of a visit. Any other code counts as RETRY."""

    REST = 0
    RETRY = 1  # the installation has failed; only this leaves the pod unready
    WAIT = 10  # for the last lease
    REMIND = 11


def _enter_host() -> None:
    if ctypes.CDLL(None).setns(os.open("/proc/1/ns/mnt", os.O_RDONLY), _CLONE_NEWNS):
        raise OSError


def _visit(node: str) -> int:
    """Run one visit in the host's mount namespace, and return its exit code.

    The host may lack the tree, so the visit reads it through this process's root.
    """
    tree = Path(f"/proc/{os.getpid()}/root{sys.prefix}")
    python: list[str | Path] = [
        tree / places.LOADER,
        "--library-path",
        tree / places.LIBRARIES,
        tree / places.INTERPRETER,
    ]
    command = [*python, "-I", "-B", "-m", "enforcer.chart.visit", node]
    environment = {"PATH": _PATH, "LANG": "C.UTF-8"}
    return subprocess.run(command, input=_VALUES.read_bytes(), env=environment, preexec_fn=_enter_host).returncode


def serve(visit: Callable[[], int], ready: Path, sleep: Callable[[float], None] = time.sleep) -> None:
    """Visit the host until nothing is left to do."""
    pause_s = _FIRST_PAUSE_S
    ready.unlink(missing_ok=True)  # the volume outlasts a container, and a reboot
    while True:
        step = visit()
        if step in (NextStep.REST, NextStep.WAIT, NextStep.REMIND):
            ready.touch()
        if step == NextStep.REST:
            return
        sleep(_REMINDER_S if step == NextStep.REMIND else pause_s)
        pause_s = min(2 * pause_s, _MAX_PAUSE_S)


def main(node: str) -> int:
    """Visit the host, and then sleep.

    Returns only if the pod lacks its privileges.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))  # subprocess.run kills a visit then
    try:
        if Path("/proc/1/ns/mnt").samefile("/proc/self/ns/mnt"):
            raise ProcessLookupError
        serve(lambda: _visit(node), _READY)
    except (PermissionError, ProcessLookupError, subprocess.SubprocessError):
        print("this container cannot enter its host: it must be privileged, and its pod needs hostPID", file=sys.stderr)
        return 1
    while True:
        signal.pause()


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("this image is for the Helm chart of mount-enforcer, which passes the name of the node")
    sys.exit(main(sys.argv[1]))
