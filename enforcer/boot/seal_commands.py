# SPDX-License-Identifier: GPL-2.0-or-later
"""The commands of the units that guard an empty mount point (see ``boot/generator/mount_points.py``).

``python3 -m enforcer.boot.seal_commands waits INSTANCE | mounted INSTANCE | check | clear``. ``INSTANCE`` is the mount
point as systemd escapes it, which no unit file can misread.
Other code takes ``clear_all`` from ``install/seal.py``.
"""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from enforcer.boot.failed_services import FailedServices, UnitReader
from enforcer.boot.fstab import note, tables
from enforcer.boot.fstab.links import LinkResolver
from enforcer.boot.fstab.tables import unit_name
from enforcer.boot.generator.mount_points import WAITING, starts_by_itself
from enforcer.install.seal import Seals, clear_all, locked, parents
from enforcer.linux.systemd import SystemdBus
from enforcer.util.escape import for_terminal

_QUERY_TIMEOUT_S = 120.0


class MountPointGuard:
    """Seals and unseals the mount points of waiting lines.

    ``run`` runs a command and returns its status. Methods yield messages for the journal, and raise OSError.
    """

    def __init__(self, root: Path, units: Callable[[], UnitReader], run: Callable[[Sequence[str]], int]) -> None:
        self._root, self._units, self._run = root, units, run
        self._waiting = root / WAITING

    def on_waiting(self, instance: str) -> Iterator[str]:
        """Note since when a line waits, and seal its directory."""
        with locked(self._root) as seals:
            if not seals.is_mounted(_unescape_path(instance)):
                self._waiting.mkdir(exist_ok=True)
                with contextlib.suppress(FileExistsError), (self._waiting / instance).open("x") as file:
                    file.write(str(time.monotonic_ns() // 1000))
            yield from self._update_seals(seals)

    def on_mounted(self, instance: str) -> Iterator[str]:
        """Clear the seal, and restart the services that failed without the mount.

        After a refusal, nothing changes.
        """
        path, file = _unescape_path(instance), self._waiting / instance
        with locked(self._root) as seals:
            if not seals.is_mounted(path) or not file.exists():
                return
            since = int(file.read_text() or 0)
            file.unlink()
            seals.clear(seals.place(path))  # another node may have left its flag on a shared filesystem
            try:
                yield from self._update_seals(seals)
            except OSError as error:  # the services must start all the same
                yield str(error)
        self._run(["systemd-tmpfiles", "--create", f"--prefix={path}"])
        failed = FailedServices(self._units(), self._root)
        obstacles = {service: failed.obstacle(service) for service in failed.since(since)}
        if services := [service for service, why in obstacles.items() if not why]:
            self._run(["systemctl", "reset-failed", "--", *services])  # it may have reached its start limit
            self._run(["systemctl", "start", "--no-block", "--job-mode=fail", "--", *services])
        for service, why in obstacles.items():
            outcome = f"is not started again, because {why}" if why else "is started again"
            yield f"{service} has failed before {path} was mounted, and {outcome}"

    def check(self) -> Iterator[str]:
        """Clear the flags of the lines that have gone, or no longer start at boot."""
        with locked(self._root) as seals:
            yield from self._update_seals(seals)

    def _update_seals(self, seals: Seals) -> list[str]:
        lines = tables.read(self._root / "etc/fstab", LinkResolver(self._root, enters_mounts=True).resolve)
        lines += note.unit_lines(note.read(self._root))
        empty = [line for line in lines if line.target.startswith("/") and not seals.is_mounted(line.target)]
        names = {file.name for file in self._waiting.glob("*")}
        waiting = [line for line in empty if starts_by_itself(line) and unit_name(line.target) in names]
        # Nothing is made in another empty mount point, and the mount point of a bind mount may have to be a file.
        hidden = {line.target for line in empty}
        places = {line.target: seals.place(line.target) for line in waiting}
        missing = {
            places[line.target]
            for line in waiting
            if {"bind", "rbind"}.isdisjoint(line.options) and hidden.isdisjoint(parents(line.target))
        }
        return seals.keep_only(places.values(), missing)


def _unescape_path(instance: str) -> str:
    escaped = b"/" + os.fsencode(instance).replace(b"-", b"/")
    return os.fsdecode(re.sub(rb"\\x([0-9a-f]{2})", lambda found: bytes([int(found[1], 16)]), escaped))


def main(arguments: Sequence[str]) -> int:
    """Run one command, and return the exit status."""
    os.umask(0o022)
    root = Path("/")
    points = MountPointGuard(root, lambda: SystemdBus(_QUERY_TIMEOUT_S), subprocess.call)
    verb, *instance = arguments
    try:
        if verb in ("waits", "mounted"):
            messages = (points.on_waiting if verb == "waits" else points.on_mounted)(*instance)
        else:
            messages = points.check() if verb == "check" else iter(clear_all(root))
        for message in messages:
            print(for_terminal(message, 4096))
    except OSError as error:
        print(for_terminal(str(error), 4096), file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
