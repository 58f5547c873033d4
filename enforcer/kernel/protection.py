# SPDX-License-Identifier: GPL-2.0-or-later
"""Tells the programs of ``bpf/protect.h`` what to protect, and switches the protection off for a while."""

from __future__ import annotations

import ctypes as C
import os
from collections.abc import Iterator, Mapping
from pathlib import Path

from enforcer.kernel import abi, hooks
from enforcer.kernel import pins as pinned
from enforcer.kernel.abi import Part, PartKind
from enforcer.kernel.libbpf import KernelError, run_program
from enforcer.kernel.tables import Table
from enforcer.util.clock import boot_ns
from enforcer.util.errors import NotRunning

_AT_FDCWD, _STATX_MNT_ID_UNIQUE = -100, 0x4000
_STATX_MNT_ID = 0x1000
_STX_MNT_ID = 18  # its place in struct statx, in words of 8 bytes


class _Listed(C.Structure):
    _fields_ = (("unused", C.c_uint32),)


class _Until(C.Structure):
    _fields_ = (("boot_ns", C.c_uint64),)


class Protection:
    """Of the gate with these tables. All methods raise KernelError."""

    def __init__(self, maps: Mapping[str, int]) -> None:
        self._parts = Table(maps["parts"], _Listed, "parts", C.sizeof(Part))
        self._unlocked = Table(maps["unlocked"], _Until, "unlocked")

    def cover(self, parts: list[Part]) -> None:
        """Protect these parts and no others."""
        wanted = {bytes(part) for part in parts}
        for key in wanted:
            self._parts.put(key, _Listed())
        for key in set(self._parts.each_key()) - wanted:
            self._parts.delete(key)

    def status(self) -> dict[str, object]:
        """Whether anything is protected now, and for how many more seconds it is unlocked."""
        left_ns = max(0, (self._unlocked.get(0) or _Until()).boot_ns - boot_ns())
        return {"protected": any(self._parts.each_key()) and not left_ns, "unlocked_s": -(-left_ns // 1_000_000_000)}


def parts_of(pins: Path) -> Iterator[Part]:
    """What a pinned gate consists of. Raises KernelError, OSError."""
    # A new daemon has to write itself into the table selves before the programs know it.
    yield from (Part(PartKind.TABLE, 0, at) for name, at in pinned.ids(pins / "maps").items() if name != "selves")
    yield from (Part(PartKind.LINK, 0, at) for at in pinned.ids(pins / "links").values())
    for about in map(os.stat, (pins, *pins.iterdir())):
        yield Part(PartKind.PINS, os.major(about.st_dev) << 20 | os.minor(about.st_dev), about.st_ino)
    yield from (mount_of(pins), Part(PartKind.PROCESSES), Part(PartKind.TRACING))


def mount_of(path: Path) -> Part:
    """The mount that a path lies on (statx(2), since Linux 6.8). It may ask the filesystem. Raises KernelError."""
    return Part(PartKind.MOUNT, 0, _mount_id(path, _STATX_MNT_ID_UNIQUE))


def _mount_id(path: Path, kind: int) -> int:
    """The id of this kind, or 0. A kernel that does not know the kind answers with another, and says so in the mask."""
    about = (C.c_uint64 * 32)()
    if C.CDLL(None, use_errno=True).statx(_AT_FDCWD, bytes(path), 0, kind, about):
        raise KernelError(f"cannot inspect {path}", errno=C.get_errno())
    return int(about[_STX_MNT_ID]) if C.c_uint32.from_buffer(about).value & kind else 0


def parts_without_unique_ids(pins: Path) -> Iterator[Part]:
    """Like :func:`parts_of`, but name the mount of the pins by its device and its reusable id."""
    yield from (part for part in parts_of(pins) if part.kind != PartKind.MOUNT)
    device = pins.stat().st_dev
    yield Part(PartKind.MOUNT, os.major(device) << 20 | os.minor(device), _mount_id(pins, _STATX_MNT_ID))


def gap(compiled: Path, btf: Path = hooks.BTF) -> str:
    """Say which protection this object lacks on a kernel without unique mount ids; else "". Raises KernelError."""
    fields = abi.field_names(str(compiled), "mount") - abi.field_names(str(btf), "mount")
    lacking = [f"the field {name} of struct mount" for name in sorted(fields)]
    if not lacking and not _mount_id(Path("/proc"), _STATX_MNT_ID_UNIQUE):
        lacking = ["STATX_MNT_ID_UNIQUE"]
    return f"the upcall mount is not protected from umount: the kernel lacks {', '.join(lacking)}" if lacking else ""


def unlock(pins: Path, seconds: int) -> None:
    """Switch the protection off for so long; 0 switches it on again. Raises NotRunning, KernelError."""
    with pinned.opened(pins / "programs") as programs:
        if "unlock" not in programs:
            raise NotRunning(f"no gate that protects itself is pinned at {pins}", hint="enforcer status")
        run_program(programs["unlock"], C.c_uint32(seconds))
