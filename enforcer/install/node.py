# SPDX-License-Identifier: GPL-2.0-or-later
"""Writes an installation into a root directory. It starts nothing, and replaces nothing in /etc."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from enforcer.boot.hold import udev
from enforcer.install import layout
from enforcer.install.layout import File
from enforcer.linux import mountinfo
from enforcer.linux.files import atomic_file
from enforcer.util.errors import EnforcerError

LATER_PYTHONS = 12  # minor versions
NEEDED_AT_START = ("/etc/enforcer", "/var/lib/enforcer", "/var/log/enforcer")


class InstallRoot:
    """The root directory of an installation.

    ``done`` lists what was done, as a word and a path or command. All methods raise OSError.
    """

    def __init__(self, top: Path) -> None:
        self._top, self.live = top, top == Path("/")
        self.done: list[tuple[str, str]] = []

    def at(self, path: str) -> Path:
        """Return where a path of the node lies below this root."""
        return self._top / path.lstrip("/")

    def put(self, files: Mapping[str, File]) -> None:
        """Write the files, each in one atomic step, and in this order also across a power cut."""
        for path, file in files.items():
            target, data = self.at(path), file.text.encode("utf-8", "surrogateescape")
            same = target.is_file() and target.read_bytes() == data and target.stat().st_mode & 0o777 == file.mode
            if same or (path.startswith("/etc/") and os.path.lexists(target)):
                self.done.append(("kept", path))
                continue
            target.parent.mkdir(parents=True, exist_ok=True)
            atomic_file.write(target, data, mode=file.mode, durable=self.live)
            self.done.append(("wrote", path))

    def link_programs(self, directory: Path) -> None:
        """Bring the programs of that directory into root's $PATH."""
        for name in layout.PROGRAMS:
            target = self.at(f"/usr/sbin/{name}")
            target.parent.mkdir(parents=True, exist_ok=True)
            atomic_file.symlink(target, directory / name)
            self.done.append(("linked", f"/usr/sbin/{name}"))

    def link_later_pythons(self, environment: str) -> None:
        """Let later versions of Python find the packages of a virtual environment.

        It searches for them under the version of Python.
        """
        library, minor = self.at(environment) / "lib", sys.version_info.minor
        for later in range(minor + 1, minor + 1 + LATER_PYTHONS):
            if not os.path.lexists(link := library / f"python3.{later}"):
                link.symlink_to(f"python3.{minor}")
        self.done.append(("linked", f"{environment}/lib/python3.*"))

    def configure(self, prefix: Path) -> None:
        """Write the files that differ from node to node, and delete the outdated files of the early copy.

        Raises EnforcerError too.
        """
        self._prune_early_copy()
        self.at(layout.POLICY).mkdir(parents=True, exist_ok=True)
        self.put({layout.SETTINGS: layout.first_settings()})
        apart = [path for path in (str(prefix), *NEEDED_AT_START) if self.live and on_own_filesystem(path)]
        self.at(layout.ON_ZFS).unlink(missing_ok=True)  # together with the early start it would make a cycle
        if apart:
            self.at(layout.EARLY).unlink(missing_ok=True)
            self.done.append(
                ("note", f"{apart[0]} is not on the root filesystem, so enforcerd starts after local ones")
            )
            if any(b"zfs" in filesystems_above(path) for path in apart):
                self.put({layout.ON_ZFS: layout.on_zfs()})
        else:
            self.put({layout.EARLY: layout.early()})
        if self.live:
            self._run("systemd-sysusers", "mount-enforcer.conf")
            self._run("systemd-tmpfiles", "--create", "mount-enforcer.conf")
        if self.live and Path("/run/systemd/system").is_dir():
            if udev.is_running(self._top) and not (self._top / udev.RUN).exists():
                udev.release(self._top)  # this boot began without the hold, and a list from earlier must not begin it
            self._run("systemctl", "daemon-reload")

    def _prune_early_copy(self) -> None:
        """Delete the modules that only another version has copied. No package manager owns those of pip."""
        copy = self.at(layout.EARLY_COPY)
        wanted = {path for name in layout.COPIED for path in (copy / name, *(copy / name).parents)}
        for path in sorted(set(copy.rglob("*")) - wanted, reverse=True):  # a directory after its content
            if path.is_dir() and not path.is_symlink():
                path.rmdir()
            else:
                path.unlink()

    def _run(self, *command: str) -> None:
        if shutil.which(command[0]):
            done = subprocess.run(command, capture_output=True, errors="backslashreplace")
            if done.returncode:
                raise EnforcerError(
                    f"{' '.join(command)} failed: {done.stderr.strip()}", hint="fix that, and try again"
                )
            self.done.append(("ran", " ".join(command)))


def on_own_filesystem(path: str) -> bool:
    """Return True if a path is not on the root filesystem.

    It goes by the table of mounts, because a bind mount has the device number of the root.
    """
    return bool(filesystems_above(path))


def filesystems_above(path: str) -> set[bytes]:
    """The types of the filesystems that must be mounted to reach a path, apart from the root."""
    real = Path(path).resolve()
    places = {bytes(each) for each in (real, *real.parents)} - {b"/"}
    return {mount.fstype for mount in mountinfo.read() if mount.target in places}
