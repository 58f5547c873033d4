# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the structs and enums that an object file or a kernel describes in its BTF."""

from __future__ import annotations

import ctypes as C
from typing import Any

from enforcer.kernel.libbpf import library


class _BtfType(C.Structure):
    """struct btf_type, include/uapi/linux/btf.h."""

    _fields_ = (("name_off", C.c_uint32), ("info", C.c_uint32), ("size", C.c_uint32))


class BtfMember(C.Structure):
    """struct btf_member, include/uapi/linux/btf.h: ``offset`` is in bits."""

    _fields_ = (("name_off", C.c_uint32), ("type", C.c_uint32), ("offset", C.c_uint32))


class BtfEnum(C.Structure):
    """struct btf_enum, include/uapi/linux/btf.h."""

    _fields_ = (("name_off", C.c_uint32), ("value", C.c_int32))


BTF_KIND_STRUCT, BTF_KIND_ENUM = 4, 6


class Btf:
    """The BTF of one object file, as far as the mirrors need it."""

    def __init__(self, object_path: str) -> None:
        self._lib = library()
        error_message = f"{object_path} holds no BTF"
        self._btf = self._lib.call_pointer("btf__parse", object_path.encode(), None, what=error_message)

    def close(self) -> None:
        self._lib.call("btf__free", self._btf)

    def find(self, name: str, kind: int, item: type[C.Structure]) -> tuple[int, dict[str, Any]] | None:
        """Return the size in bytes and the members by name of a struct or enum.

        Returns None if the object does not use it.
        """
        number = self._lib.call("btf__find_by_name_kind", self._btf, name.encode(), kind)
        if number < 0:
            return None
        address = self._lib.call_pointer("btf__type_by_id", self._btf, number, what=name)
        head = _BtfType.from_address(address)
        members = {}
        for index in range(head.info & 0xFFFF):
            member: Any = item.from_address(address + C.sizeof(_BtfType) + index * C.sizeof(item))
            members[self._lib.call("btf__name_by_offset", self._btf, member.name_off).decode()] = member
        return int(head.size), members
