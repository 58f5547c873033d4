# SPDX-License-Identifier: GPL-2.0-or-later
"""A real systemd as process 1 of namespaces of its own, with units of the test's, and a scene that is played there.

/run and the network are its own, /proc/sys and /sys cannot be written, and its cgroups lie in one of ours. So nothing
that runs on this machine can be reached. All of it ends with the process that made it.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from lab_waiting import LONG_S

ROOT = Path(__file__).resolve().parents[2]
SYSTEMD = Path("/usr/lib/systemd/systemd")
ALONE = "unshare --mount --pid --net --cgroup --uts --ipc --fork --kill-child --mount-proc"
_BEGIN = """set -e
echo $$ > "$1/cgroup.procs"
exec {alone} sh -c '
set -e
mount --make-rprivate /
mount -t tmpfs run /run
mount -o remount,bind,ro /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount --bind /proc/sys /proc/sys
mount -o remount,bind,ro /proc/sys
mount --bind /dev/null /dev/kmsg || true
mount --bind /dev/null /dev/console || true
mkdir -p /run/systemd/system
exec env -i container=lab PATH=/usr/sbin:/usr/bin:/sbin:/bin SYSTEMD_UNIT_PATH="$1" {systemd} --system \\
  --unit=lab.target --log-target=null --show-status=no
' sh "$2"
"""
_PLAIN = "[Unit]\nDefaultDependencies=no\n"


def possible() -> bool:
    """False without root, systemd, or a cgroup that we may make."""
    if os.geteuid() or not SYSTEMD.exists() or not shutil.which("systemctl"):
        return False
    try:
        with _cgroup():
            return True
    except (OSError, StopIteration):
        return False


def service(command: str, unit: str = "", more: str = "") -> str:
    """The text of a service that runs a command until it is stopped. ``more`` may give it another type.

    A simple service counts as started at the fork, before it has its working directory and its files.
    """
    return f"{_PLAIN}{unit}\n[Service]\nType=exec\nExecStart={command}\n{more}\n"


def play(scene: Path, name: str, where: Path, units: dict[str, str]) -> Any:
    """What a function of the module ``scene`` returns, called with ``where`` by a service of that systemd."""
    place = where / "units"
    place.mkdir(parents=True)
    paths = [str(ROOT), str(ROOT / "tests/unit"), str(ROOT / "tests/unit/umount/users"), str(scene.parent)]
    program, answer = where / "scene.py", where / "answer"
    program.write_text(
        f"import json, pathlib, sys, traceback\nsys.path[:0] = {paths!r}\n"
        f"answer = pathlib.Path({str(answer)!r})\n"
        f"try:\n    import {scene.stem}\n    said = {scene.stem}.{name}(pathlib.Path({str(where)!r}))\n"
        "except BaseException:\n    said = {'failed': traceback.format_exc()}\n"
        "answer.with_suffix('.new').write_text(json.dumps(said))\nanswer.with_suffix('.new').rename(answer)\n"
    )
    all_units = {
        **units,
        "lab.target": f"{_PLAIN}Wants=scene.service\n",
        "scene.service": service(f"{sys.executable} {program}", more="Environment=HOME=/"),
    }
    for unit, text in all_units.items():
        (place / unit).write_text(text)
    begin = _BEGIN.format(alone=ALONE, systemd=SYSTEMD)
    with _cgroup() as cgroup, (where / "log").open("wb") as log:
        machine = subprocess.Popen(
            ["setpriv", "--pdeathsig", "KILL", "sh", "-c", begin, "sh", cgroup, place], stdout=log, stderr=log
        )
        try:
            end = time.monotonic() + 2 * LONG_S
            while not answer.exists():
                assert machine.poll() is None and time.monotonic() < end, (where / "log").read_text()
                time.sleep(0.02)
        finally:
            machine.kill()
            machine.wait()
    said = json.loads(answer.read_text())
    assert not (isinstance(said, dict) and "failed" in said), said["failed"]
    return said


@contextlib.contextmanager
def _cgroup() -> Iterator[Path]:
    """A cgroup of version 2 for one machine."""
    mounts = (line.split() for line in Path("/proc/self/mounts").read_text().splitlines())
    top = next(Path(fields[1]) for fields in mounts if fields[2] == "cgroup2")
    made = top / f"enforcer-lab-{os.getpid()}-{time.monotonic_ns()}"
    made.mkdir()
    try:
        yield made
    finally:
        end = time.monotonic() + LONG_S
        while made.exists() and time.monotonic() < end:  # processes that were killed take a moment
            for directory, _, _ in os.walk(made, topdown=False):
                with contextlib.suppress(OSError):
                    Path(directory).rmdir()
            time.sleep(0.01)
