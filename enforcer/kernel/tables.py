# SPDX-License-Identifier: GPL-2.0-or-later
"""Typed access to the pinned tables, by name. Each element is read or written by one bpf(2)."""

from __future__ import annotations

import ctypes as C
import errno
import os
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Generic, TypeVar

from enforcer.kernel import abi
from enforcer.kernel.decide import pack_short_name, short_slot
from enforcer.kernel.libbpf import KernelError, library
from enforcer.linux.processes import process
from enforcer.model.disks.resource import DevNum

T = TypeVar("T", bound=C.Structure)


class BpfTable(Generic[T]):
    """A table with a fixed-size integer or byte key and a structure as value."""

    def __init__(self, descriptor: int, value: type[T], name: str, key_bytes: int = 4) -> None:
        self._fd, self._value, self._name, self._key_bytes = descriptor, value, name, key_bytes

    def _key(self, key: int | bytes) -> bytes:
        return key if isinstance(key, bytes) else key.to_bytes(self._key_bytes, "little")

    def get(self, key: int | bytes) -> T | None:
        """Return the element, or None. Raises KernelError."""
        value = self._value()
        result = library().call("bpf_map_lookup_elem", self._fd, self._key(key), C.byref(value))
        if result == 0:
            return value
        if C.get_errno() == errno.ENOENT:
            return None
        raise KernelError(f"cannot read table {self._name}", errno=C.get_errno())

    def put(self, key: int | bytes, value: T) -> None:
        """Write the element. Raises KernelError (E2BIG: the table is full)."""
        library().call_checked(
            "bpf_map_update_elem",
            self._fd,
            self._key(key),
            C.byref(value),
            0,
            what=f"cannot write table {self._name}",
        )

    def delete(self, key: int | bytes) -> bool:
        """Remove the element; False if it was not there."""
        return bool(library().call("bpf_map_delete_elem", self._fd, self._key(key)) == 0)

    def iter_keys(self) -> Iterator[bytes]:
        """Yield all keys. If the table changes meanwhile, a key may repeat or a new one be missed."""
        key, following = None, C.create_string_buffer(self._key_bytes)
        while library().call("bpf_map_get_next_key", self._fd, key, following) == 0:
            key = following.raw
            yield key


class U32Value(C.Structure):
    """A value of 32 bits."""

    _fields_ = (("value", C.c_uint32),)


class EmptyValue(C.Structure):
    """The value in a table in which only the keys matter."""

    _fields_ = (("nothing", C.c_uint32),)


class _ShortName(C.Structure):
    _fields_ = (("number", C.c_uint64),)


class Tables:
    """The tables of the object that user space reads or writes, from descriptors by name."""

    def __init__(self, maps: dict[str, int]) -> None:
        self.config = BpfTable(maps["config"], abi.GateConfig, "config")
        self.selves = BpfTable(maps["selves"], abi.OwnProcessEntry, "selves")
        self.stats = BpfTable(maps["stats"], abi.GateStats, "stats")
        self.deadline = BpfTable(maps["deadline"], abi.DeadlineEntry, "deadline")
        self.guard = BpfTable(maps["guard"], abi.GuardTableEntry, "guard")
        self.ledger = BpfTable(maps["ledger"], abi.LedgerEntry, "ledger")
        # not among the tables of ABI 8, which a newer keeper may find; it does not read this one
        self.closes = BpfTable(maps.get("closes", -1), abi.Close, "closes")
        self.unwritten = BpfTable(maps.get("unwritten", -1), EmptyValue, "unwritten")  # nor this one
        # Since ABI 13; the keeper only lists it.
        self.readers = BpfTable(maps.get("readers", -1), abi.Reader, "readers")
        self.changes = BpfTable(maps.get("changes", -1), abi.ChangeCounts, "changes")  # these three since ABI 14
        self.locals = BpfTable(maps.get("locals", -1), abi.LocalDiskEntry, "locals")
        self.local_names = BpfTable(maps.get("local_names", -1), U32Value, "local_names", abi.SOURCE_BYTES)
        self.writers = BpfTable(maps.get("writers", -1), abi.Writers, "writers")  # only enforcerd reads it
        self.uses = BpfTable(maps["uses"], abi.UseEntry, "uses", 8)
        self.supers = BpfTable(maps.get("supers", -1), abi.Super, "supers", 8)  # nobody but enforcerd reads it
        self.fstypes = BpfTable(maps["fstypes"], U32Value, "fstypes", abi.FSTYPE_BYTES)
        # The same is true for this one.
        self.short_types = BpfTable(maps.get("short_types", -1), _ShortName, "short_types")
        self.tasks = BpfTable(maps["tasks"], abi.Task, "tasks")
        self.params = BpfTable(maps["params"], abi.Params, "params", 8)
        self.asks = BpfTable(maps["asks"], abi.Ask, "asks")

    def configure(self, **changes: int) -> None:
        """Change fields of the configuration element and leave the others."""
        config = self.config.get(0) or abi.GateConfig()
        config.abi = abi.ABI
        for name, value in changes.items():
            setattr(config, name, value)
        self.config.put(0, config)

    def register_process(self, slot: int, tgid: int) -> None:
        """Register process ``tgid`` with the programs as one of ours.

        ``slot`` is ``abi.DAEMON`` or one of the constants beside it.
        """
        self.selves.put(slot, abi.OwnProcessEntry(tgid=tgid, start_ticks=start_ticks(tgid)))

    def set_fstype(self, name: str, handling: abi.FsHandling | None) -> None:
        """Set or remove how a filesystem type is handled before any ask."""
        text = name.encode()
        key = text[: abi.FSTYPE_BYTES - 1].ljust(abi.FSTYPE_BYTES, b"\0")
        self._update_short_type(pack_short_name(text), handling is abi.FsHandling.PASS)
        if handling is None:
            self.fstypes.delete(key)
        else:
            self.fstypes.put(key, U32Value(handling))

    def _update_short_type(self, name: int, passes: bool) -> None:
        """Update the table of short names. If two names share a slot, the later one gets it."""
        slot = short_slot(name)
        if passes and name:
            self.short_types.put(slot, _ShortName(name))
            return
        current = self.short_types.get(slot)
        if current is not None and current.number == name:
            self.short_types.put(slot, _ShortName(0))

    def fstype_names(self) -> set[str]:
        return {key.split(b"\0", 1)[0].decode() for key in self.fstypes.iter_keys()}

    def is_being_opened(self, dev: DevNum) -> bool:
        """Return True if the kernel is opening the device for some task right now."""
        number = dev.to_kernel()
        for key in self.tasks.iter_keys():
            task = self.tasks.get(key)
            if task is not None and any(o.dev == number for o in task.opens[: min(task.open_depth, abi.OPENS)]):
                return True
        return False

    def devices(self) -> set[DevNum]:
        """Return every dev_t that has an entry in the guard table."""
        return {DevNum.from_kernel(int.from_bytes(key, "little")) for key in self.guard.iter_keys()}


def start_ticks(pid: int) -> int:
    """Return the start time of a process or thread, in USER_HZ on the boot clock.

    It is field 22 of /proc/PID/stat (proc(5)).

    Raises ProcessLookupError if there is none.
    """
    return process.stat(pid).start_ticks


def open_pinned(pins: Path) -> Tables:
    """Open the tables of a gate that another process has attached, as the keeper does.

    Their descriptors are closed when the result is dropped. Raises KernelError.
    """
    maps = {}
    for pin in sorted((pins / "maps").iterdir()):
        maps[pin.name] = library().call_checked("bpf_obj_get", os.fsencode(pin), what=f"cannot open {pin}")
    tables = Tables(maps)
    for descriptor in maps.values():  # or the tables of each gate that was replaced would stay in the kernel's memory
        weakref.finalize(tables, os.close, descriptor)
    return tables
