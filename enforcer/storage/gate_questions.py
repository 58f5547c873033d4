# SPDX-License-Identifier: GPL-2.0-or-later
"""Questions about a device that the kernel programs answer (``bpf/questions.h``).

Each is an ioctl of the device's directory in sysfs, so the disk is not opened and nobody waits. Only the daemon gets an
answer, and only while the gate is attached.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import logging
import os
from enum import Enum, auto
from pathlib import Path

from enforcer.model.disks.resource import DevNum
from enforcer.storage.sysfs import link_of

log = logging.getLogger(__name__)
_IS_CLAIMED = 0xEC01
_IS_LIVE = 0xEC02
_IS_OPEN = 0xEC03
_WRITE_OFF = 0xEC04
_EXPECTED_ERRNOS = (errno.EBUSY, errno.EEXIST, errno.ENOENT, errno.ENODEV, errno.ENOTTY)  # the last: no gate answers


class ExclusiveOwner(Enum):
    """The owner of the exclusive claim on a device. A disk counts as claimed while one of its partitions is."""

    NOBODY = auto()
    MAPPER = auto()  # device-mapper
    OTHER = auto()


def exclusive_owner(root: Path, dev: DevNum) -> ExclusiveOwner:
    """Find out who has claimed a device. Without an answer it is nobody. Never raises."""
    answers = {errno.EBUSY: ExclusiveOwner.OTHER, errno.EEXIST: ExclusiveOwner.MAPPER}
    return answers.get(_ask(root, dev, _IS_CLAIMED), ExclusiveOwner.NOBODY)


def is_live(root: Path, dev: DevNum) -> bool:
    """Return True if the guard treats the lease of a device as live now. Never raises."""
    return _ask(root, dev, _IS_LIVE) == errno.EBUSY


def is_open(root: Path, dev: DevNum) -> bool:
    """Return True if anything has a device open, in the kernel too. Never raises."""
    return _ask(root, dev, _IS_OPEN) == errno.EBUSY


def has_openers(root: Path, dev: DevNum) -> bool | None:
    """Return the result of :func:`is_open`, or None without an answer or a device. Never raises."""
    answer = {errno.EBUSY: True, errno.ENOENT: False}.get(_ask(root, dev, _IS_OPEN))
    return answer if answer or os.access(link_of(root, dev), os.F_OK) else None


def reset_inflight(root: Path, dev: DevNum) -> None:
    """Have the kernel forget the opens of a device that it counts as under way. Never raises."""
    _ask(root, dev, _WRITE_OFF, f"{root}/sys/dev/block")


def _ask(root: Path, dev: DevNum, question: int, place: str = "") -> int:
    """Send the ioctl and return its errno. A device that is gone gives ENOENT, which means no."""
    try:
        directory = os.open(place or link_of(root, dev), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.ioctl(directory, question, ctypes.c_int(dev.to_kernel()).value)
        finally:
            os.close(directory)
    except OSError as error:
        if error.errno not in _EXPECTED_ERRNOS:
            log.error("the kernel cannot be asked about %s, so an older use of it may have no lease: %s", dev, error)
        return error.errno or 0
    return 0
