# SPDX-License-Identifier: GPL-2.0-or-later
"""Replaces a file in /boot so that the boot loader finds the old one or the new one, even after a reset."""

from __future__ import annotations

import errno
import fcntl
import os
import signal
from pathlib import Path

_FIFREEZE, _FITHAW = 0xC0045877, 0xC0045878
_NO_FREEZE = (errno.EOPNOTSUPP, errno.EBUSY, errno.EPERM)  # FAT; frozen by somebody else; in a container


def replace(new: Path, old: Path, root: Path, *, for_loader: bool = True) -> None:
    """Replace a file durably.

    ``root`` is the top of the system that boots from it. ``for_loader`` means that a boot loader reads it. Raises
    OSError.
    """
    with new.open("rb") as file:
        try:
            os.fsync(file.fileno())
        except OSError as error:
            raise OSError(error.errno, error.strerror, str(new)) from None
    new.replace(old)
    directory = os.open(old.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(directory)
        # Like dracut, never freeze the root filesystem. A subvolume of it has no major number.
        device = os.fstat(directory).st_dev
        if for_loader and os.major(device) and device != root.stat().st_dev:
            _flush_journal(directory)
    except OSError as error:  # an error of a descriptor names no file
        message = f"{error.strerror}, so the new file may not be on the disk: check that before a reboot"
        raise OSError(error.errno, message, str(old)) from None
    finally:
        os.close(directory)


def _flush_journal(directory: int) -> None:
    """Flush the filesystem's journal by a freeze and a thaw.

    A sync leaves the rename in the journal, which GRUB does not read.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # Ctrl-C must not leave it frozen
    try:
        try:
            fcntl.ioctl(directory, _FIFREEZE)
        except OSError as error:
            if error.errno in _NO_FREEZE:
                return
            raise
        fcntl.ioctl(directory, _FITHAW)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
