# SPDX-License-Identifier: GPL-2.0-or-later
"""The pinned tables by name, typed. Each is read and written whole: one element, one bpf(2) call."""

from __future__ import annotations

import ctypes as C
import errno
import os
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Generic, TypeVar

from enforcer.kernel import abi
from enforcer.kernel.decide import short_name, short_slot
from enforcer.kernel.libbpf import KernelError, library
from enforcer.linux.processes import process
from enforcer.model.disks.resource import DevNum

T = TypeVar("T", bound=C.Structure)


class Table(Generic[T]):
    """A table with a fixed-size integer or byte key and a structure as value."""

    def __init__(self, descriptor: int, value: type[T], name: str, key_bytes: int = 4) -> None:
        self._fd, self._value, self._name, self._key_bytes = descriptor, value, name, key_bytes

    def _key(self, key: int | bytes) -> bytes:
        return key if isinstance(key, bytes) else key.to_bytes(self._key_bytes, "little")

    def get(self, key: int | bytes) -> T | None:
        """The element, or None. Raises KernelError."""
        value = self._value()
        result = library().call("bpf_map_lookup_elem", self._fd, self._key(key), C.byref(value))
        if result == 0:
            return value
        if C.get_errno() == errno.ENOENT:
            return None
        raise KernelError(f"cannot read table {self._name}", errno=C.get_errno())

    def put(self, key: int | bytes, value: T) -> None:
        """Write the element. Raises KernelError (E2BIG: the table is full)."""
        library().check(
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

    def each_key(self) -> Iterator[bytes]:
        """All keys at about this moment; a table that changes meanwhile may yield a key twice or miss a new one."""
        key, following = None, C.create_string_buffer(self._key_bytes)
        while library().call("bpf_map_get_next_key", self._fd, key, following) == 0:
            key = following.raw
            yield key


class Number(C.Structure):
    """A value of 32 bits."""

    _fields_ = (("value", C.c_uint32),)


class Present(C.Structure):
    """The value in a table whose keys say everything."""

    _fields_ = (("nothing", C.c_uint32),)


class _Name(C.Structure):
    _fields_ = (("number", C.c_uint64),)


class Tables:
    """The tables of the object that user space reads or writes, from descriptors by name."""

    def __init__(self, maps: dict[str, int]) -> None:
        self.config = Table(maps["config"], abi.Config, "config")
        self.selves = Table(maps["selves"], abi.Self, "selves")
        self.stats = Table(maps["stats"], abi.Stats, "stats")
        self.deadline = Table(maps["deadline"], abi.Deadline, "deadline")
        self.guard = Table(maps["guard"], abi.Guard, "guard")
        self.ledger = Table(maps["ledger"], abi.Ledger, "ledger")
        # not among the tables of ABI 8, which a newer keeper may find; it does not read this one
        self.closes = Table(maps.get("closes", -1), abi.Close, "closes")
        self.unwritten = Table(maps.get("unwritten", -1), Present, "unwritten")  # nor this one
        self.readers = Table(maps.get("readers", -1), abi.Reader, "readers")  # since ABI 13; the keeper only lists it
        self.changes = Table(maps.get("changes", -1), abi.Changes, "changes")  # these three since ABI 14
        self.locals = Table(maps.get("locals", -1), abi.Local, "locals")
        self.local_names = Table(maps.get("local_names", -1), Number, "local_names", abi.SOURCE_BYTES)
        self.writers = Table(maps.get("writers", -1), abi.Writers, "writers")  # only enforcerd reads it
        self.uses = Table(maps["uses"], abi.Use, "uses", 8)
        self.supers = Table(maps.get("supers", -1), abi.Super, "supers", 8)  # nobody but enforcerd reads it
        self.fstypes = Table(maps["fstypes"], Number, "fstypes", abi.FSTYPE_BYTES)
        self.short_types = Table(maps.get("short_types", -1), _Name, "short_types")  # the same is true for this one
        self.tasks = Table(maps["tasks"], abi.Task, "tasks")
        self.params = Table(maps["params"], abi.Params, "params", 8)
        self.asks = Table(maps["asks"], abi.Ask, "asks")

    def configure(self, **changes: int) -> None:
        """Change fields of the configuration element and leave the others."""
        config = self.config.get(0) or abi.Config()
        config.abi = abi.ABI
        for name, value in changes.items():
            setattr(config, name, value)
        self.config.put(0, config)

    def introduce(self, slot: int, tgid: int) -> None:
        """Tell the programs that process ``tgid`` is one of us. ``slot``: ``abi.DAEMON`` or one of those beside it."""
        self.selves.put(slot, abi.Self(tgid=tgid, start_ticks=start_ticks(tgid)))

    def fstype(self, name: str, handling: abi.FsHandling | None) -> None:
        """Set or remove how a filesystem type is handled before any ask."""
        text = name.encode()
        key = text[: abi.FSTYPE_BYTES - 1].ljust(abi.FSTYPE_BYTES, b"\0")
        self._pass_at_once(short_name(text), handling is abi.FsHandling.PASS)
        if handling is None:
            self.fstypes.delete(key)
        else:
            self.fstypes.put(key, Number(handling))

    def _pass_at_once(self, name: int, passes: bool) -> None:
        """Keep the table of short names in step. Of two names with one place, the later one has it."""
        place = short_slot(name)
        if passes and name:
            self.short_types.put(place, _Name(name))
            return
        there = self.short_types.get(place)
        if there is not None and there.number == name:
            self.short_types.put(place, _Name(0))

    def fstype_names(self) -> set[str]:
        return {key.split(b"\0", 1)[0].decode() for key in self.fstypes.each_key()}

    def opening(self, dev: DevNum) -> bool:
        """True if some task is inside an open of the device by the kernel right now."""
        number = dev.to_kernel()
        for key in self.tasks.each_key():
            task = self.tasks.get(key)
            if task is not None and any(o.dev == number for o in task.opens[: min(task.open_depth, abi.OPENS)]):
                return True
        return False

    def devices(self) -> set[DevNum]:
        """Every dev_t that has an entry in the guard table."""
        return {DevNum.from_kernel(int.from_bytes(key, "little")) for key in self.guard.each_key()}


def start_ticks(pid: int) -> int:
    """Start of a process or thread on the boot clock in USER_HZ: field 22 of /proc/PID/stat (proc(5)).

    Raises ProcessLookupError if there is none.
    """
    return process.stat(pid).start_ticks


def open_pinned(pins: Path) -> Tables:
    """The tables of a gate that another process attached (the keeper's way).

    Their descriptors are closed when the result is dropped. Raises KernelError.
    """
    maps = {}
    for pin in sorted((pins / "maps").iterdir()):
        maps[pin.name] = library().check("bpf_obj_get", os.fsencode(pin), what=f"cannot open {pin}")
    tables = Tables(maps)
    for descriptor in maps.values():  # or the tables of each gate that was replaced would stay in the kernel's memory
        weakref.finalize(tables, os.close, descriptor)
    return tables
