# SPDX-License-Identifier: GPL-2.0-or-later
"""Rebuilds each initramfs whose list is not the wanted one, with the tool that has made it."""

from __future__ import annotations

import contextlib
import os
import shlex
import subprocess
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from enforcer._hold import boot_files, initramfs, stages
from enforcer._hold.initramfs import BadImage
from enforcer._hold.listing import Listing
from enforcer.model.errors import EnforcerError

Runner = Callable[[Sequence[str]], int]
_KDUMP = {
    "var/lib/kdump": "rm /var/lib/kdump/initrd.img-* && kdump-config unload && kdump-config load",
    "etc/kdump.conf": "kdumpctl rebuild && kdumpctl reload",
}


class Rebuild(NamedTuple):
    """An image that must be made anew."""

    root: Path
    path: Path
    kernel: str
    by_dracut: bool
    is_readable: bool

    def command(self, into: Path) -> list[str]:
        """Only dracut writes ``into`` a file of our choice."""
        tool = ["dracut", "--force", str(into)] if self.by_dracut else ["update-initramfs", "-u", "-k"]
        return [*tool, self.kernel]

    def run(self, runner: Runner, say: Callable[[str], None]) -> None:
        """Raises EnforcerError, OSError."""
        # Up to version 106, dracut writes over its file in place, and deletes it if /boot is full.
        image = self.path.resolve()
        new = image.with_name(f".{image.name}.new")
        command = self.command(new)
        say(f"running: {shlex.join(command)}")
        try:
            new.unlink(missing_ok=True)  # that of a run that was killed takes room
            if code := runner(command):
                said = f"{command[0]} has failed with exit code {code}, so {self.path} is as it was"
                raise EnforcerError(said, hint="fix that, and run this again")
            if self.by_dracut:
                boot_files.replace(new, image, self.root)
        finally:
            with contextlib.suppress(OSError):
                new.unlink()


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
            yield Rebuild(root, path, kernel, not (root / "usr/sbin/mkinitramfs").exists(), is_readable=False)
        else:
            if stage.hold != wanted:
                yield Rebuild(root, path, kernel, stage.dracut is not None, is_readable=True)


def kdump_notes(root: Path) -> list[str]:
    """Name the further images that a rebuild has not reached."""
    commands = (command for sign, command in _KDUMP.items() if (root / sign).exists())
    return [f"kdump has an initramfs of its own; rebuild it too: {command}" for command in commands]


def remove_hold(root: Path, say: Callable[[str], None], runner: Runner = run_tool, *, was_on: bool) -> None:
    """Take the hold out of each image that is known to have it, once it is switched off. Raises nothing.

    A failure must not stop the removal of the package: such an image still boots, and udev then starts the stacks.
    """
    try:
        left = list(needed(root, None))
        held = [each for each in left if each.is_readable]
        for each in held:
            try:
                each.run(runner, say)
            except (EnforcerError, OSError) as error:
                say(str(error))
        if held:
            left = list(needed(root, None))  # update-initramfs also succeeds if it is set to do nothing
    except OSError as error:
        if was_on:
            say(f"the initramfs may still have the hold, so rebuild it: {error}")
        return
    for each in left:
        if each.is_readable:
            by_hand = shlex.join(each.command(each.path))
            say(f"{each.path} boots, but keeps the hold; if /boot has room, run: {by_hand}")
        elif was_on:
            say(f"{each.path} cannot be read; if it has the hold, rebuild it with your own tool")
    for note in kdump_notes(root) if held else ():
        say(note)
