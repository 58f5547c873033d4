# SPDX-License-Identifier: GPL-2.0-or-later
"""The tables of the kernel, as dictionaries."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, cast

from enforcer.kernel.tables import Tables

NAMES = (
    "guard",
    "ledger",
    "closes",
    "unwritten",
    "readers",
    "changes",
    "locals",
    "tasks",
    "params",
    "asks",
    "config",
    "selves",
    "stats",
    "deadline",
    "supers",
    "uses",
    "writers",
)


class DictTable(dict[int, Any]):
    """One table of the kernel; the key is the number, as bytes or not."""

    def get(self, key: int | bytes, default: Any = None) -> Any:
        return super().get(int.from_bytes(key, "little") if isinstance(key, bytes) else key, default)

    def put(self, key: int, value: Any) -> None:
        self[key] = value

    def delete(self, key: int) -> bool:
        return self.pop(key, None) is not None

    def iter_keys(self) -> Iterator[bytes]:
        for key in list(self):
            yield key.to_bytes(8, "little")


class NameTable(dict[bytes, Any]):
    """The same with names as keys."""

    def put(self, key: bytes, value: Any) -> None:
        self[key] = value

    def delete(self, key: bytes) -> bool:
        return self.pop(key, None) is not None

    def iter_keys(self) -> Iterator[bytes]:
        return iter(list(self))


class DictTables(Tables):
    """All that a daemon reads and writes."""

    def __init__(self) -> None:
        for name in NAMES:
            setattr(self, name, DictTable())
        self.local_names = cast(Any, NameTable())
        self.types: dict[str, object] = {}

    def set_fstype(self, name: str, handling: object) -> None:
        self.types[name] = handling

    def fstype_names(self) -> set[str]:
        return set(self.types)
