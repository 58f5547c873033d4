# SPDX-License-Identifier: GPL-2.0-or-later
"""Writes and removes the files of the hold. The hold is on while its list exists. All functions raise OSError."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
from collections.abc import Iterator, Mapping
from pathlib import Path

from enforcer.boot.fstab import layers
from enforcer.boot.hold import udev
from enforcer.boot.hold.hold_list import LIST, HoldList
from enforcer.linux.distribution import read_text_or_empty
from enforcer.linux.files import atomic_file

DECLINED = "etc/udev/enforcer-hold.off"


def is_declined(root: Path) -> bool:
    return (root / DECLINED).exists()


def decline(root: Path) -> None:
    """Keep the daemon from switching the hold on by itself."""
    text = "# The hold was switched off by hand. To switch it on again: enforcer setup --hold\n"
    atomic_file.write(root / DECLINED, text, mode=0o644, durable=True)


def accept(root: Path) -> None:
    (root / DECLINED).unlink(missing_ok=True)


def is_on(root: Path) -> bool:
    return (root / LIST).exists()


def write(root: Path, listing: HoldList, memory: Mapping[str, object], *, turn_on: bool = False) -> bool:
    """Replace the files that differ if the hold is on, and return whether it is. A declined hold stays off."""
    with _locked(root):
        if is_on(root) or (turn_on and not is_declined(root)):
            texts = {layers.FILE: json.dumps({"schema": 1, **memory}, indent=1) + "\n", LIST: listing.text()}
            for name, text in texts.items():
                if read_text_or_empty(root / name) != text:
                    atomic_file.write(root / name, text, mode=0o644, durable=True)
        return is_on(root)


def turn_off(root: Path) -> bool:
    """Remove the files, and give systemd the disks that still wait. Returns whether the hold was on."""
    if not is_on(root):
        return False
    with _locked(root):
        for name in (LIST, layers.FILE):
            (root / name).unlink(missing_ok=True)
    if udev.is_running(root):
        udev.release(root)
    return True


@contextlib.contextmanager
def _locked(root: Path) -> Iterator[None]:
    """Keep the daemon from writing a list that a command is just removing."""
    directory = os.open((root / LIST).parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        yield
    finally:
        os.close(directory)
