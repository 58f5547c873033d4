# SPDX-License-Identifier: GPL-2.0-or-later
"""Asks the kernel for a disk or a controller that the revoker has deleted."""

from __future__ import annotations

import contextlib
import errno
import os
from pathlib import Path

from enforcer.node.removals import Kind, Removal


def reattach_device(root: Path, removal: Removal) -> None:
    """Scan for the disk, or connect the controller. It waits for the storage. Raises OSError."""
    if removal.kind is Kind.DISK:
        host, *place = removal.address.split(":")
        with contextlib.suppress(FileNotFoundError):  # its session was ended, and the next login scans by itself
            _write(root / f"sys/class/scsi_host/host{host}/scan", " ".join(place))
        return
    try:
        _write(root / "dev/nvme-fabrics", removal.address)
    except OSError as error:
        if error.errno != errno.EALREADY:
            raise


def _write(file: Path, line: str) -> None:
    descriptor = os.open(file, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(descriptor, f"{line}\n".encode())
    finally:
        os.close(descriptor)
