# SPDX-License-Identifier: GPL-2.0-or-later
"""The trees on a host. A tree is whole or absent, also after a kill or a power cut."""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from pathlib import Path

from enforcer.chart import places
from enforcer.install.node import InstallRoot
from enforcer.linux.files import atomic_file
from enforcer.linux.files.syncfs import syncfs


class Trees:
    """The installed trees of one host.

    All methods raise OSError.
    """

    def __init__(self, root: InstallRoot) -> None:
        self._home = root.at(places.HOME)
        self._link = root.at(places.CURRENT)
        self._proc = root.at("/proc")

    def current(self) -> str:
        """The name of the tree that the units start, or "" if the chart has installed nothing here."""
        return self._link.readlink().name if self._link.is_symlink() else ""

    def add(self, source: Path) -> None:
        """Copy a tree, unless it is there."""
        if (self._home / source.name).exists():
            return
        self._home.mkdir(parents=True, exist_ok=True)
        self._drop_drafts()
        draft = self._draft()
        try:
            _copy(source, draft / source.name)
            _flush(draft)
            (draft / source.name).rename(self._home / source.name)
        finally:
            shutil.rmtree(draft, ignore_errors=True)

    def switch(self, name: str) -> None:
        """Let the units start this tree from now on."""
        atomic_file.symlink(self._link, Path(name))
        _flush(self._home)

    def disown(self) -> None:
        """Remove the link to the current tree, so that the node is no longer the chart's.

        This is the last step of a removal that needs a tree.
        """
        self._link.unlink(missing_ok=True)

    def delete_unused(self) -> None:
        """Delete the trees that are not current, and from which no process runs."""
        programs = self._programs()
        for tree in list(self._home.iterdir()):
            in_use = any(f"/{self._home.name}/{tree.name}/" in program for program in programs)
            if tree.is_dir() and not tree.is_symlink() and tree.name != self.current() and not in_use:
                self._retire(tree)
        self._drop_drafts()

    def delete_all(self) -> None:
        """Delete the home of the trees, but no mount point and no link."""
        if not self._home.exists():
            return
        for entry in list(self._home.iterdir()):
            if entry.is_dir() and not entry.is_symlink():
                self._retire(entry)
            else:
                entry.unlink()
        self._drop_drafts()
        if not self._home.is_mount() and not self._home.is_symlink():
            self._home.rmdir()

    def _retire(self, tree: Path) -> None:
        """Move a tree into a draft directory, so that a half-deleted tree does not keep its name."""
        tree.rename(self._draft() / "old")

    def _draft(self) -> Path:
        return Path(tempfile.mkdtemp(prefix=".draft-", dir=self._home))

    def _drop_drafts(self) -> None:
        for draft in self._home.glob(".draft-*"):
            shutil.rmtree(draft)

    def _programs(self) -> set[str]:
        found = set()
        for process in self._proc.glob("[0-9]*"):
            with contextlib.suppress(OSError):  # it has ended, or is a thread of the kernel
                found.add(str((process / "exe").readlink()))
        return found


def _copy(source: Path, target: Path) -> None:
    """Copy a tree, but unlike shutil.copytree without the container's SELinux labels."""
    if source.is_symlink():
        target.symlink_to(source.readlink())
    elif source.is_dir():
        target.mkdir()
        for entry in source.iterdir():
            _copy(entry, target / entry.name)
    else:
        shutil.copy(source, target)


def _flush(directory: Path) -> None:
    """Write out this filesystem alone."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        syncfs(descriptor, directory)
    finally:
        os.close(descriptor)
