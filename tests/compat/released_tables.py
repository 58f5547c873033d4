# SPDX-License-Identifier: GPL-2.0-or-later
"""The layout of the kernel tables, as the imported version and its compiled object have it. It needs no privilege."""

from __future__ import annotations

import ctypes as C
from enum import IntEnum, IntFlag
from pathlib import Path
from typing import Any

from enforcer.kernel import abi, upgrade

_OF_A_TABLE = ("type", "key_size", "value_size", "max_entries")


def layout() -> dict[str, Any]:
    """Structs and numbers. Other tests hold them against the compiled object."""
    enums = (each for each in vars(abi).values() if isinstance(each, type) and issubclass(each, IntEnum | IntFlag))
    return {
        "abi": abi.ABI,
        "shared": list(upgrade.SHARED_TABLES),
        "structs": {name: _fields(mirror) for name, mirror in abi.MIRRORS.items()},
        "numbers": {
            **{f"{enum.__name__}.{name}": int(value) for enum in enums for name, value in enum.__members__.items()},
            **{name: getattr(abi, name) for name in ("DAEMON", "KEEPER", "REVOKER", "ANCHOR")},
        },
        "names": [abi.ASK.decode(), abi.PROBE.decode(), abi.UPCALL, abi.SERVED],
    }


def _fields(mirror: type[C.Structure]) -> dict[str, str]:
    """Offset and size of each field. Padding is left out, because a later version may use it."""
    fields = {name: getattr(mirror, name) for name, *_ in mirror._fields_ if name != "pad"}
    return {"": f"0+{C.sizeof(mirror)}", **{name: f"{field.offset}+{field.size}" for name, field in fields.items()}}


def tables(compiled: Path) -> dict[str, dict[str, int]]:
    """Kind and sizes of each table. Data sections are no tables: they are not pinned."""
    lib = C.CDLL("libbpf.so.1")
    lib.bpf_object__open_file.restype = lib.bpf_object__next_map.restype = C.c_void_p
    lib.bpf_map__name.restype = C.c_char_p
    opened, table, found = C.c_void_p(lib.bpf_object__open_file(bytes(compiled), None)), None, {}
    assert opened, f"libbpf cannot open {compiled}"
    while table := C.c_void_p(lib.bpf_object__next_map(opened, table)):
        name = lib.bpf_map__name(table).decode()
        if "." not in name:
            found[name] = {each: getattr(lib, f"bpf_map__{each}")(table) for each in _OF_A_TABLE}
    lib.bpf_object__close(opened)
    return found
