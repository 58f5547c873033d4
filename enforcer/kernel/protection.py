# SPDX-License-Identifier: GPL-2.0-or-later
"""Configures what ``bpf/protect.h`` protects, and switches the protection off temporarily."""

from __future__ import annotations

import ctypes as C
import os
from collections.abc import Iterator, Mapping
from pathlib import Path

from enforcer.kernel import abi, hooks
from enforcer.kernel import pins as pinned
from enforcer.kernel.abi import PartKind, ProtectedPart
from enforcer.kernel.libbpf import KernelError, run_program
from enforcer.kernel.tables import BpfTable
from enforcer.util.clock import boot_ns
from enforcer.util.errors import NotRunning

_AT_FDCWD, _STATX_MNT_ID_UNIQUE = -100, 0x4000
_STATX_MNT_ID = 0x1000
_STX_MNT_ID = 18  # its place in struct statx, in words of 8 bytes


class _PartValue(C.Structure):
    _fields_ = (("unused", C.c_uint32),)


class _UnlockedUntil(C.Structure):
    _fields_ = (("boot_ns", C.c_uint64),)


class GateProtection:
    """The self-protection of the gate with these tables. All methods raise KernelError."""

    def __init__(self, maps: Mapping[str, int]) -> None:
        self._parts = BpfTable(maps["parts"], _PartValue, "parts", C.sizeof(ProtectedPart))
        self._unlocked = BpfTable(maps["unlocked"], _UnlockedUntil, "unlocked")

    def protect_only(self, parts: list[ProtectedPart]) -> None:
        """Protect these parts and no others."""
        wanted = {bytes(part) for part in parts}
        for key in wanted:
            self._parts.put(key, _PartValue())
        for key in set(self._parts.iter_keys()) - wanted:
            self._parts.delete(key)

    def status(self) -> dict[str, object]:
        """Return whether anything is protected now, and the seconds for which it stays unlocked."""
        left_ns = max(0, (self._unlocked.get(0) or _UnlockedUntil()).boot_ns - boot_ns())
        return {"protected": any(self._parts.iter_keys()) and not left_ns, "unlocked_s": -(-left_ns // 1_000_000_000)}


def parts_of(pins: Path) -> Iterator[ProtectedPart]:
    """Yield the parts of a pinned gate. Raises KernelError, OSError."""
    # A new daemon has to write itself into the table selves before the programs know it.
    yield from (
        ProtectedPart(PartKind.TABLE, 0, at) for name, at in pinned.ids(pins / "maps").items() if name != "selves"
    )
    yield from (ProtectedPart(PartKind.LINK, 0, at) for at in pinned.ids(pins / "links").values())
    for stat_result in map(os.stat, (pins, *pins.iterdir())):
        yield ProtectedPart(
            PartKind.PINS, os.major(stat_result.st_dev) << 20 | os.minor(stat_result.st_dev), stat_result.st_ino
        )
    yield from (mount_of(pins), ProtectedPart(PartKind.PROCESSES), ProtectedPart(PartKind.TRACING))


def mount_of(path: Path) -> ProtectedPart:
    """Return the mount that contains a path (statx(2), since Linux 6.8).

    It may query the filesystem. Raises KernelError.
    """
    return ProtectedPart(PartKind.MOUNT, 0, _mount_id(path, _STATX_MNT_ID_UNIQUE))


def _mount_id(path: Path, kind: int) -> int:
    """Return the mount id of this kind, or 0.

    A kernel that does not know the kind returns another one, and reports that in the mask.
    """
    stat_result = (C.c_uint64 * 32)()
    if C.CDLL(None, use_errno=True).statx(_AT_FDCWD, bytes(path), 0, kind, stat_result):
        raise KernelError(f"cannot inspect {path}", errno=C.get_errno())
    return int(stat_result[_STX_MNT_ID]) if C.c_uint32.from_buffer(stat_result).value & kind else 0


def parts_without_unique_ids(pins: Path) -> Iterator[ProtectedPart]:
    """Like :func:`parts_of`, but name the mount of the pins by its device and its reusable id."""
    yield from (part for part in parts_of(pins) if part.kind != PartKind.MOUNT)
    device = pins.stat().st_dev
    yield ProtectedPart(PartKind.MOUNT, os.major(device) << 20 | os.minor(device), _mount_id(pins, _STATX_MNT_ID))


def describe_gap(compiled: Path, btf: Path = hooks.BTF) -> str:
    """Describe the protection that this object lacks on a kernel without unique mount ids.

    Returns "" if nothing is lacking. Raises KernelError.
    """
    fields = abi.field_names(str(compiled), "mount") - abi.field_names(str(btf), "mount")
    lacking = [f"the field {name} of struct mount" for name in sorted(fields)]
    if not lacking and not _mount_id(Path("/proc"), _STATX_MNT_ID_UNIQUE):
        lacking = ["STATX_MNT_ID_UNIQUE"]
    return f"the upcall mount is not protected from umount: the kernel lacks {', '.join(lacking)}" if lacking else ""


def unlock(pins: Path, seconds: int) -> None:
    """Switch the protection off for ``seconds``; 0 switches it on again.

    Raises NotRunning, KernelError.
    """
    with pinned.opened(pins / "programs") as programs:
        if "unlock" not in programs:
            raise NotRunning(f"no gate that protects itself is pinned at {pins}", hint="enforcer status")
        run_program(programs["unlock"], C.c_uint32(seconds))
