# SPDX-License-Identifier: GPL-2.0-or-later
"""Questions about a device that the kernel programs answer (``bpf/questions.h``).

Each is an ioctl of the device's directory in sysfs, so the disk is not opened and nobody waits. Only the daemon gets an
answer, and only while the gate is attached.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
from enum import Enum, auto
from pathlib import Path

from enforcer.model.resource import DevNum
from enforcer.storage.sysfs import link_of

_IS_CLAIMED = 0xEC01
_IS_LIVE = 0xEC02


class Claimant(Enum):
    """The owner of the exclusive claim on a device. A disk counts as claimed while one of its partitions is."""

    NOBODY = auto()
    MAPPER = auto()  # device-mapper
    OTHER = auto()


def claimant(root: Path, dev: DevNum) -> Claimant:
    """Find out who has claimed a device. Without an answer it is nobody. Never raises."""
    answers = {errno.EBUSY: Claimant.OTHER, errno.EEXIST: Claimant.MAPPER}
    return answers.get(_ask(root, dev, _IS_CLAIMED), Claimant.NOBODY)


def is_live(root: Path, dev: DevNum) -> bool:
    """Tell whether the guard takes the lease of a device for live now. Never raises."""
    return _ask(root, dev, _IS_LIVE) == errno.EBUSY


def _ask(root: Path, dev: DevNum, question: int) -> int:
    """The errno of the ioctl; 0 if the device is gone."""
    try:
        directory = os.open(link_of(root, dev), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError:
        return 0
    try:
        fcntl.ioctl(directory, question, ctypes.c_int(dev.to_kernel()).value)
    except OSError as error:
        return error.errno or 0
    finally:
        os.close(directory)
    return 0
