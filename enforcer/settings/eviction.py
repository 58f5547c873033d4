# SPDX-License-Identifier: GPL-2.0-or-later
"""The values of ``[lost] reservation_eviction``."""

from __future__ import annotations

from enum import StrEnum


class Eviction(StrEnum):
    """The command that ends an evicted node's pending writes on a SCSI LUN."""

    AUTO = "auto"
    ABORT = "abort"  # PREEMPT AND ABORT
    RESET = "reset"  # a reset of the LUN, after a plain PREEMPT
