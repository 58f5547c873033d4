# SPDX-License-Identifier: GPL-2.0-or-later
"""Cuts a SCSI disk: it is set offline, and then deleted.

Offline does not last, because the disk is running again after its transport has reconnected. The deletion does, and it
ends only when the driver holds no command for the disk (__scsi_remove_device(), drivers/scsi/scsi_sysfs.c). That is the
proof. Offline comes first, because it stops new writes at once, while a deletion may wait for a scan of the host.

Files of sysfs are opened beforehand. They pin no filesystem and no device. Those of a removed disk answer ENODEV, and
then its name is looked up once more, because the same LUN may be back under it.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from enforcer.node.removals import Kind
from enforcer.revoker.controls import GONE, Controls, text_of

T = TypeVar("T")
OFFLINE = b"offline\n"  # store_state_field() wants the newline
COUNTS = ("device/device_busy", "inflight")


class Disk:
    """A SCSI disk as a ``Way``.

    Methods may wait for the driver, so the thread that keeps the time must not call them.
    """

    kind = Kind.DISK

    def __init__(self, name: str, root: Path = Path("/"), controls: Controls | None = None) -> None:
        """Open the disk's files, if it exists.

        Raises OSError for a disk that exists and cannot be cut.
        """
        self.name = name
        self._block = root / "sys/block" / name
        self._controls = controls or Controls(root)
        self._files: dict[str, int] = {}
        self._wwid: str | None = None
        self._open()

    def addresses(self) -> list[str]:
        return [] if self._is_gone_now() else [(self._block / "device").resolve().name]

    def sever(self) -> bool:
        try:
            self.cut()
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
        if self._is_gone_now():
            return True
        if self.off() and not self.busy():
            self._skip_flush()
        self._controls.store(self._block / "device/delete", "1\n")
        self.close()
        return self._is_gone_now()

    def _skip_flush(self) -> None:
        """Keep the deletion from flushing the disk's cache (sd_shutdown()).

        The flush would wait for a path that no longer answers.
        """
        for file in self._block.glob("device/scsi_disk/*/cache_type"):
            with contextlib.suppress(OSError):
                self._controls.store(file, "temporary write through\n")  # no command is sent for this

    def _is_gone_now(self) -> bool:
        self.off()  # notices that it has gone, or is back
        return self.gone

    def back(self, *, noted: bool) -> bool:
        return not noted if self._is_gone_now() else not self.off()

    def close(self) -> None:
        """Close the files."""
        for descriptor in self._files.values():
            os.close(descriptor)
        self._files = {}

    def _open(self) -> None:
        self.close()
        if not self._block.exists():
            return
        wwid = text_of(self._block / "device/wwid") or ""
        if self._wwid not in (None, wwid):
            return  # a disk of another LUN has got the name
        try:
            self._files["state"] = os.open(self._block / "device/state", os.O_RDWR | os.O_CLOEXEC)
            for name in COUNTS:
                self._files[name] = os.open(self._block / name, os.O_RDONLY | os.O_CLOEXEC)
        except OSError:
            self.close()
            raise
        self._wwid = wwid

    @property
    def gone(self) -> bool:
        """True if the disk no longer exists."""
        return not self._files

    def cut(self) -> None:
        """Set the disk offline, so that no further command passes.

        Raises OSError: EINVAL where the transport itself has stopped it.
        """
        self._reopen_if_gone()
        for last in (False, True):
            try:
                if not self.gone:
                    os.pwrite(self._files["state"], OFFLINE, 0)
                return
            except OSError as error:
                if error.errno not in GONE or last:
                    raise
                self._open()

    def off(self) -> bool:
        """Return True if the disk is offline, or no longer exists.

        Raises OSError.
        """
        return self._read_with_reopen(lambda: self.gone or self._read("state") == OFFLINE.decode().strip())

    def _reopen_if_gone(self) -> None:
        """Reopen a disk that was gone.

        It may be back under its name, and is running then.
        """
        if self.gone:
            self._open()

    def busy(self) -> frozenset[str]:
        """Return those of ``COUNTS`` that are not zero at this moment.

        Raises OSError.
        """
        return self._read_with_reopen(self._busy)

    def _busy(self) -> frozenset[str]:
        return frozenset(n for n in COUNTS if not self.gone and any(map(int, self._read(n).split())))

    def _read_with_reopen(self, read: Callable[[], T]) -> T:
        self._reopen_if_gone()
        try:
            return read()
        except OSError as error:
            if error.errno not in GONE:
                raise
        self._open()
        return read()

    def _read(self, name: str) -> str:
        return os.pread(self._files[name], 128, 0).decode("ascii", "replace").strip()
