# SPDX-License-Identifier: GPL-2.0-or-later
"""Takes over tables and counts from the pinned programs of another version.

Both are attached for a moment, and a use needs the consent of both. They share the tables that say what is guarded and
leased, so the new programs refuse from their first instant. Each has its own counts, or a file would be counted twice.
"""

from __future__ import annotations

import ctypes as C
import errno
import time
from collections.abc import Mapping

from enforcer.kernel import abi
from enforcer.kernel.libbpf import KernelError, run_program
from enforcer.kernel.tables import BpfTable

OLDEST_ABI = 14  # that of 0.6.0
SHARED_TABLES = (
    *("config", "deadline", "guard", "fstypes", "short_types", "selves", "unlocked", "refused", "unwritten"),
    "readers",
    *("events", "stats", "supers", "closes", "params"),  # no record is lost, and no event gets the number of another
)
_SETTLE_S = 0.2
_BLK_OPEN_WRITE = 2  # include/linux/blkdev.h


class _AnyConfig(C.Structure):
    """The configuration of any version: it begins with the number of its ABI, and may be longer than ours."""

    _fields_ = (("abi", C.c_uint32), ("rest", C.c_ubyte * 4096))


def is_supported_layout(old: Mapping[str, int]) -> bool:
    """Return True if this version knows the layout of these tables. Raises KernelError."""
    return OLDEST_ABI <= read_abi(old) <= abi.ABI


def read_abi(old: Mapping[str, int]) -> int:
    """Read the ABI of these tables; 0 if some are missing. Raises KernelError."""
    if not {"config", "guard", "ledger", "uses"} <= old.keys():
        return 0
    config = BpfTable(old["config"], _AnyConfig, "config").get(0)
    return 0 if config is None else int(config.abi)


def hand_over_counts(old: Mapping[str, int], program: int) -> None:
    """Make ``program`` count the opens that only the old gate has seen.

    Call it while both gates are attached.

    Raises KernelError.
    """
    uses, ledger = BpfTable(old["uses"], abi.UseEntry, "uses", 8), BpfTable(old["ledger"], abi.LedgerEntry, "ledger")
    opening = {dev: ledger.get(dev) for dev in ledger.iter_keys()}  # first, because an open in flight becomes a file
    files = {key: use for key in uses.iter_keys() if (use := uses.get(key)) is not None}
    time.sleep(_SETTLE_S)  # a refused open is counted for a moment, and its address is soon another file's

    def is_open(key: bytes) -> bool:
        now = uses.get(key)
        return now is not None and now.since_ns == files[key].since_ns

    def add(key: bytes, n: int, use: abi.UseEntry) -> None:
        use.flags &= ~int(abi.UseFlag.UNPERMITTED)  # the new gate will not receive its permit
        error = run_program(program, abi.CountHandover(int.from_bytes(key, "little"), n, use))
        if error not in (0, errno.EEXIST):
            raise KernelError("a count of the old programs could not be taken over", errno=error)

    taken = []
    for key in filter(is_open, files):
        if files[key].mode & _BLK_OPEN_WRITE and not files[key].flags & abi.UseFlag.UNPERMITTED:
            files[key].flags |= abi.UseFlag.WRITER
        add(key, 1, files[key])
        taken.append(key)
    for dev, counts in opening.items():
        if counts is not None and counts.inflight > 0:
            add(b"", counts.inflight, abi.UseEntry(dev=int.from_bytes(dev, "little")))
    for key in taken:
        if not is_open(key):
            add(key, -1, files[key])
