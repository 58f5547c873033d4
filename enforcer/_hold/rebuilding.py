# SPDX-License-Identifier: GPL-2.0-or-later
"""Rebuilds each initramfs whose list is not the wanted one, with the tool that has made it."""

from __future__ import annotations

import os
import shlex
import subprocess
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from enforcer._hold import initramfs, stages
from enforcer._hold.initramfs import BadImage
from enforcer._hold.listing import Listing
from enforcer.model.errors import EnforcerError

Runner = Callable[[Sequence[str]], int]
_KDUMP = {
    "var/lib/kdump": "rm /var/lib/kdump/initrd.img-* && kdump-config unload && kdump-config load",
    "etc/kdump.conf": "kdumpctl rebuild && kdumpctl reload",
}


class Rebuild(NamedTuple):
    """An image, and the command that makes it anew."""

    path: Path
    command: Sequence[str]

    def run(self, runner: Runner, say: Callable[[str], None]) -> None:
        """Raises EnforcerError, OSError."""
        say(f"running: {shlex.join(self.command)}")
        if code := runner(self.command):
            said = f"{self.command[0]} has failed with exit code {code}, so {self.path} is as it was"
            raise EnforcerError(said, hint="fix that, and run this again")


def run_tool(command: Sequence[str]) -> int:
    """Return the exit code. Raises EnforcerError, OSError."""
    path = f"{os.environ.get('PATH') or os.defpath}:/usr/sbin:/sbin"  # su(1) keeps a user's $PATH
    try:
        return subprocess.call(command, stdin=subprocess.DEVNULL, stdout=2, env={**os.environ, "PATH": path})
    except FileNotFoundError:
        raise EnforcerError(f"{command[0]} is not installed", hint="rebuild the initramfs with your own tool") from None


def needed(root: Path, wanted: Listing | None) -> Iterator[Rebuild]:
    """Yield one for each image that has another list, or cannot be read. Raises OSError."""
    for path, kernel in initramfs.find(root):
        try:
            stage = stages.of_image(path, "")
        except BadImage:
            by_dracut = not (root / "usr/sbin/mkinitramfs").exists()
        else:
            if stage.hold == wanted:
                continue
            by_dracut = stage.dracut is not None
        tool = ["dracut", "--force", str(path)] if by_dracut else ["update-initramfs", "-u", "-k"]
        yield Rebuild(path, [*tool, kernel])


def kdump_notes(root: Path) -> list[str]:
    """Name the further images that a rebuild has not reached."""
    commands = (command for sign, command in _KDUMP.items() if (root / sign).exists())
    return [f"kdump has an initramfs of its own; rebuild it too: {command}" for command in commands]


def remove_hold(root: Path, say: Callable[[str], None], runner: Runner = run_tool) -> None:
    """Take the hold out of each image, once it is switched off. Raises nothing.

    A failure must not stop the removal of the package: such an image still boots, and udev then starts the stacks.
    """
    try:
        rebuilds = list(needed(root, None))
    except OSError as error:
        say(f"the initramfs may still have the hold, so rebuild it: {error}")
        return
    for each in rebuilds:
        try:
            each.run(runner, say)
        except (EnforcerError, OSError) as error:
            say(f"{error}; it boots, but keeps the hold until you run: {shlex.join(each.command)}")
    for note in kdump_notes(root) if rebuilds else ():
        say(note)
