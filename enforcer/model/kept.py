# SPDX-License-Identifier: GPL-2.0-or-later
"""The reasons for which a node keeps a lease although it sees no use of it."""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

KEPT = "kept"  # the fact by which a lease in Kubernetes reports a mount that is left over


class KeptCause(StrEnum):
    """The kinds of reasons, as the metrics name them."""

    UNKNOWN_LUN = "unknown-lun"  # a device is in use, and nobody can tell which LUN it lies on
    PROCESSES = "processes"  # a scan of all processes has not ruled out a use
    OPEN = "open"  # something in the kernel has the device open, or that is uncertain
    PARTITION = "partition"  # a partition in use may lie elsewhere than its own lease says
    UNWRITTEN = "unwritten"  # dirty pages could not be written back
    RESERVATION = "reservation"  # the storage has not ended the reservation
    MOUNT = "mount"  # the host has unmounted the filesystem, and a process still keeps it
    STORE = "store"  # the lease store has not answered the release


class KeptReason(NamedTuple):
    """One reason for keeping a lease. ``why`` is a clause for people."""

    cause: KeptCause
    why: str
