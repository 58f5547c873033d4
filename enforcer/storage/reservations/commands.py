# SPDX-License-Identifier: GPL-2.0-or-later
"""Reservation commands by one path: SG_IO to a SCSI disk, passthrough to an NVMe namespace.

No command goes to a multipath map. Its ioctls unregister the good paths if one is dead, which ends the reservation.
"""

from __future__ import annotations

import errno
import struct
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Protocol

from enforcer.model.disks.resource import DevNum
from enforcer.model.orphaned_reservations import outlasts_keys
from enforcer.model.reservations.reservation import ReservationCapabilities, ReservationReport, ReservationType
from enforcer.storage.commands import nvme as nvme_commands
from enforcer.storage.commands import sending
from enforcer.storage.commands.nvme import SPC_TYPES, NvmeNamespace, NvmeReservationStatus
from enforcer.storage.disk_access import DiskAccess, OpenDisk
from enforcer.storage.marks import medium, reservation
from enforcer.storage.marks.marks import DamagedMark
from enforcer.storage.paths import open_live

TRIES = 8  # of what only a race makes fail
SG_SCSI_RESET, _LUN_ONLY = 0x2284, 0x101  # SG_SCSI_RESET_DEVICE | SG_SCSI_RESET_NO_ESCALATE, include/scsi/sg.h
_RESERVE_IN, _RESERVE_OUT = 0x5E, 0x5F
_READ_KEYS, _READ_RESERVATION, _REPORT_CAPABILITIES = 0, 1, 2
_REGISTER, _RESERVE, _RELEASE, _PREEMPT, _PREEMPT_AND_ABORT, _REGISTER_AND_IGNORE = 0, 1, 2, 4, 5, 6
_NVME_REGISTER, _NVME_ACQUIRE = 0x0D, 0x11
_NVME_NEW, _NVME_UNREGISTER, _NVME_REPLACE, _NVME_ANY_KEY = 0, 1, 2, 1 << 3
# SYNCHRONIZE CACHE(10) of one block, and WRITE(10) of none. In WRITE(6) and WRITE SAME, the length 0 writes data.
_WITHOUT_DATA = (struct.pack(">B6xHx", 0x35, 1), struct.pack(">B9x", 0x2A))
_NVME_TYPES = {spc: nvme for nvme, spc in SPC_TYPES.items()}


def unsupported_error(message: str = "it knows no reservations") -> OSError:
    return OSError(errno.ENOTSUP, message)


def _foreign_key_error() -> FileExistsError:
    return FileExistsError(errno.EEXIST, "a path has the key of another node or program")


@contextmanager
def _or_unsupported(*, changes: bool) -> Iterator[None]:
    """Raise ENOTSUP for a command that the storage or the driver does not know."""
    try:
        yield
    except sending.Unsupported:
        raise unsupported_error("it refuses a reservation command") if changes else unsupported_error() from None
    except OSError as error:
        raise unsupported_error() if error.errno in sending.NO_PASSTHROUGH_ERRNOS else error from None


class ReservationPort(Protocol):
    """Reservation commands on one open path.

    False stands for a reservation conflict. All methods raise OSError; ENOTSUP for an unknown command.

    Each change of a registration sets again whether the whole LUN keeps its reservation over a loss of power.
    """

    def report(self) -> ReservationReport: ...

    def abilities(self) -> ReservationCapabilities: ...

    def register(self, key: int, *, persist: bool, replacing: Collection[int] | None = None) -> None:
        """Give the path this key.

        With ``replacing``, raise FileExistsError if it has another key than these.
        """

    def rekey(self, old: int, new: int, *, persist: bool) -> bool:
        """Change the path's key, if it is ``old``. The new key 0 unregisters."""

    def reserve(self, key: int, kind: ReservationType) -> bool: ...

    def preempt(self, key: int, victim: int, kind: ReservationType, *, abort: bool, repeatable: bool = False) -> bool:
        """Remove every registration of ``victim``, and take its reservation.

        With ``abort``, wait for its commands.

        ``repeatable``: the answer proves nothing, because no other node has the key ``victim``.
        """

    def reset(self) -> None:
        """End the commands of all hosts that are inside the storage."""

    def refuses_writes(self) -> bool:
        """Return True if the storage refuses a command that counts as a write, but changes no data."""


class ScsiPort:
    """A SCSI disk (SPC-4 6.15 and 6.16). With CAP_SYS_RAWIO it may be open for reading only."""

    def __init__(self, disk: OpenDisk) -> None:
        self._disk = disk

    def report(self) -> ReservationReport:
        for _ in range(TRIES):
            keys, held = self._read(_READ_KEYS), self._read(_READ_RESERVATION)
            if keys[:4] != held[:4]:
                continue  # the generation: a key has changed between the two
            try:
                found = reservation.parse_reservation(held) or reservation.Reservation(0, 0)
                listed = reservation.parse_keys(keys)
                return ReservationReport(found.type, found.key, frozenset(listed), listed)
            except DamagedMark as error:
                raise OSError(errno.EPROTO, str(error)) from error
        raise OSError(errno.EAGAIN, "its keys change again and again")

    def abilities(self) -> ReservationCapabilities:
        data = self._read(_REPORT_CAPABILITIES).ljust(8, b"\0")
        is_mask_valid = bool(data[3] & 0x80)  # TMV: the mask of types is valid
        kinds = frozenset(kind for kind in ReservationType if not is_mask_valid or data[4] >> kind & 1)
        return ReservationCapabilities(kinds, bool(data[2] & 1), bool(data[3] & 1))

    def register(self, key: int, *, persist: bool, replacing: Collection[int] | None = None) -> None:
        if replacing is not None:
            # The key itself comes last: some arrays register all paths of one adapter at once.
            if not any(self.rekey(old, key, persist=persist) for old in (0, *sorted({*replacing} - {key}), key)):
                raise _foreign_key_error()
        elif not self._change(_REGISTER_AND_IGNORE, 0, 0, key, persist=persist):
            raise OSError(errno.EBUSY, "the key was not registered")

    def rekey(self, old: int, new: int, *, persist: bool) -> bool:
        return self._change(_REGISTER, 0, old, new, persist=persist)

    def reserve(self, key: int, kind: ReservationType) -> bool:
        return self._change(_RESERVE, kind, key, 0)

    def preempt(self, key: int, victim: int, kind: ReservationType, *, abort: bool, repeatable: bool = False) -> bool:
        return self._change(_PREEMPT_AND_ABORT if abort else _PREEMPT, kind, key, victim, repeatable=repeatable)

    def reset(self) -> None:
        self._disk.ioctl(SG_SCSI_RESET, struct.pack("i", _LUN_ONLY))

    def refuses_writes(self) -> bool:
        for cdb in _WITHOUT_DATA:
            try:
                if not self._send(cdb, b"", repeatable=True):
                    return True
            except OSError as error:
                if error.errno != errno.ENOTSUP:
                    raise
        return False

    def _release(self, key: int, kind: ReservationType, *, persist: bool) -> None:
        """End a reservation that has outlasted ``key``.

        It stays if another node has taken it or joined it meanwhile.
        """

        def is_held_alone() -> bool:
            now = self.report()
            return now.held_by(key) and (kind is not ReservationType.WEAR or now.keys == {key})

        self.register(key, persist=persist, replacing=())
        try:
            try:
                if is_held_alone():
                    self._change(_RELEASE, kind, key, 0)
            except OSError as error:
                if error.errno != errno.ENOTSUP:  # on istgt, only the login that has reserved may release
                    raise
            if is_held_alone():
                # This login takes the reservation. For a shared one, only the victim 0 does that.
                self.preempt(key, 0 if kind is ReservationType.WEAR else key, kind, abort=False)
                self.register(key, persist=persist, replacing=())
                self._change(_RELEASE, kind, key, 0)
        finally:
            self.rekey(key, 0, persist=persist)

    def _read(self, action: int) -> bytes:
        cdb = struct.pack(">BB5xHx", _RESERVE_IN, action, medium.ANSWER_BYTES)
        with _or_unsupported(changes=False):
            data = sending.scsi_in(self._disk, cdb, medium.ANSWER_BYTES)
        if data is None:
            raise unsupported_error("it is reserved in the old way of SCSI-2")
        return data

    def _change(
        self, action: int, kind: int, key: int, other: int, *, persist: bool = False, repeatable: bool = False
    ) -> bool:
        data = struct.pack(">QQ4xB3x", key, other, persist)
        cdb = struct.pack(">BBB2xIx", _RESERVE_OUT, action, kind, len(data))
        repeatable |= action in (_REGISTER, _REGISTER_AND_IGNORE) and key in (0, other)
        return self._send(cdb, data, repeatable=repeatable)

    def _send(self, cdb: bytes, data: bytes, *, repeatable: bool) -> bool:
        with _or_unsupported(changes=True):
            return sending.scsi_out(self._disk, cdb, data, repeatable=repeatable)


class NvmePort:
    """An NVMe namespace. A registration is that of the host, so it covers all paths and reconnections."""

    def __init__(self, namespace: NvmeNamespace) -> None:
        self.namespace = namespace

    def report(self) -> ReservationReport:
        found = self._status()
        holder = (
            next((host.key for host in found.hosts if host.holds), 0) if 0 < found.type < ReservationType.WEAR else 0
        )
        return ReservationReport(found.type, holder, frozenset(host.key for host in found.hosts))

    def abilities(self) -> ReservationCapabilities:
        bits = self.namespace.capabilities()
        kinds = frozenset(kind for kind in ReservationType if bits >> _NVME_TYPES[kind] & 1)
        return ReservationCapabilities(kinds, bool(bits & 1), self._status().persists)

    def register(self, key: int, *, persist: bool, replacing: Collection[int] | None = None) -> None:
        # A second try begins with the first command, which succeeds if the host has this key by then.
        send = partial(self._register, new=key, persist=persist, repeatable=True)
        if send(_NVME_NEW, 0):
            return
        if replacing is not None:
            if not any(send(_NVME_REPLACE, old) for old in sorted(replacing)):
                raise _foreign_key_error()
        elif not send(_NVME_REPLACE | _NVME_ANY_KEY, 0):
            raise OSError(errno.EBUSY, "the key was not registered")

    def rekey(self, old: int, new: int, *, persist: bool) -> bool:
        return self._register(_NVME_REPLACE if new else _NVME_UNREGISTER, old, new, persist, repeatable=old == new)

    def reserve(self, key: int, kind: ReservationType) -> bool:
        # The holder may acquire its own reservation again.
        return self._send(_NVME_ACQUIRE, _NVME_TYPES[kind] << 8, key, 0, repeatable=True)

    def preempt(self, key: int, victim: int, kind: ReservationType, *, abort: bool, repeatable: bool = False) -> bool:
        cdw10 = _NVME_TYPES[kind] << 8 | (2 if abort else 1)
        return self._send(_NVME_ACQUIRE, cdw10, key, victim, repeatable=repeatable)

    def reset(self) -> None:
        raise unsupported_error("NVMe has no reset that waits for another host's commands")

    def refuses_writes(self) -> bool:
        raise unsupported_error("all paths of an NVMe host have one registration")

    def _status(self) -> NvmeReservationStatus:
        if (found := self.namespace.status()) is None:
            raise unsupported_error()
        return found

    def _register(self, action: int, old: int, new: int, persist: bool, *, repeatable: bool) -> bool:
        return self._send(_NVME_REGISTER, action | (3 << 30 if persist else 0), old, new, repeatable=repeatable)

    def _send(self, opcode: int, cdw10: int, key: int, other: int, *, repeatable: bool) -> bool:
        try:
            return not self.namespace.send(opcode, cdw10, struct.pack("<QQ", key, other), repeatable=repeatable)
        except sending.Unsupported:
            raise unsupported_error("it refuses a reservation command") from None


def unregister(
    port: ReservationPort, keys: Collection[int], kind: ReservationType, spare: int, *, persist: bool
) -> bool:
    """Remove these keys, and end a reservation that only they hold.

    The keys go also from dead paths and from logins that are over. Returns True if that has taken a RELEASE. Raises
    OSError; ENOTEMPTY if the storage keeps a key or that reservation.
    """
    ours, released = {*keys, spare}, False
    # istgt may drop another node's key along with ours. That node, or one that it holds back, needs the reservation.
    alone = kind is not ReservationType.WEAR or port.report().keys <= ours
    before = sys.maxsize
    while True:
        _remove_keys(port, keys, kind, spare, persist=persist)
        report = port.report()
        if alone and isinstance(port, ScsiPort) and outlasts_keys(report, ours):
            port._release(report.holder or spare, ReservationType(report.type), persist=persist)
            report, released = port.report(), True
        remaining = sum(key in ours for key in report.listed)
        if not 0 < remaining < before:  # istgt removes only every second registration of a key
            break
        before = remaining
    if outlasts_keys(report, ours) or report.keys & ours:
        raise OSError(errno.ENOTEMPTY, "the storage keeps a key or its reservation")
    return released


def _remove_keys(
    port: ReservationPort, keys: Collection[int], kind: ReservationType, spare: int, *, persist: bool
) -> None:
    """Register the ``spare`` key, preempt the others, and unregister.

    That is needed because no path can unregister another.
    """
    if isinstance(port, NvmePort) and len(keys) == 1 and port.rekey(min(keys), 0, persist=persist):
        return
    port.register(spare, persist=persist, replacing=keys)
    for key in keys:
        port.preempt(spare, key, kind, abort=False)
    for key in (spare, *keys):  # istgt may have given this path a key that it has preempted
        if port.rekey(key, 0, persist=persist):
            break


@contextmanager
def open_port(disks: DiskAccess, dev: DevNum) -> Iterator[ReservationPort]:
    """Open the port of a path. Raises OSError."""
    with open_live(disks, dev) as disk:
        namespace = nvme_commands.namespace_of(disk)
        yield NvmePort(namespace) if namespace is not None else ScsiPort(disk)
