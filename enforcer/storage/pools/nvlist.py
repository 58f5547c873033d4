# SPDX-License-Identifier: GPL-2.0-or-later
"""Parses the name-value lists of a ZFS configuration (module/nvpair/nvpair.c of OpenZFS).

Labels use the encoding XDR, and ioctls the native one. Only numbers of 64 bits, strings and nested lists are read.
libnvpair would do that too, but a node must be able to read a label without having ZFS installed.
"""

from __future__ import annotations

import struct

Nvlist = dict[bytes, "int | bytes | Nvlist | list[Nvlist]"]

_UINT64 = 8  # data_type_t, include/sys/nvpair.h
_STRING = 9
_NVLIST = 19
_NVLIST_ARRAY = 20
_FIRST_PAIR = 12  # after the encoding, the version and the flags
_NATIVE_PAIR = struct.Struct("=ihhii")  # nvpair_t: size, size of the name, reserved, elements, type
_MAX_DEPTH = 20  # nvpair_max_recursion


def label_pairs(data: bytes) -> dict[bytes, int | bytes]:
    """Read the numbers and strings at the top of a list in XDR, as far as these bytes go. Never raises."""
    found: dict[bytes, int | bytes] = {}
    at = _FIRST_PAIR if data[:1] == b"\x01" else len(data)
    while at + 12 <= len(data):
        size, _, length = struct.unpack_from(">III", data, at)
        typed = 12 + _round_up(length, 4)
        pair = data[at : at + size]
        if not typed + 8 <= size == len(pair):
            break
        (kind,) = struct.unpack_from(">I", pair, typed)
        value = pair[typed + 8 :]
        if kind == _UINT64 and len(value) == 8:
            found[pair[12 : 12 + length]] = int.from_bytes(value, "big")
        elif kind == _STRING:
            found[pair[12 : 12 + length]] = value[4 : 4 + int.from_bytes(value[:4], "big")]
        at += size
    return found


def parse_native(data: bytes) -> Nvlist:
    """Read a list in the native encoding. Raises ValueError."""
    if data[:1] != b"\0":
        raise ValueError("the list is not in the native encoding")
    try:
        return _pairs(data, _FIRST_PAIR, 0)[0]
    except struct.error:
        raise ValueError("the list has no end") from None


def _pairs(data: bytes, at: int, depth: int) -> tuple[Nvlist, int]:
    """Read one list, and return the place after it. A nested list follows the pair that names it."""
    if depth > _MAX_DEPTH:
        raise ValueError("the list is nested too deeply")
    found: Nvlist = {}
    while struct.unpack_from("=i", data, at)[0]:
        size, length, _, count, kind = _NATIVE_PAIR.unpack_from(data, at)
        begins = _round_up(_NATIVE_PAIR.size + length, 8)
        if length < 1 or not begins <= size <= len(data) - at:
            raise ValueError("a pair of the list has a wrong size")
        name = data[at + _NATIVE_PAIR.size : at + _NATIVE_PAIR.size + length - 1]
        value = data[at + begins : at + size]
        at += size
        if kind == _UINT64:
            found[name] = struct.unpack_from("=Q", value)[0]
        elif kind == _STRING:
            found[name] = value.partition(b"\0")[0]
        elif kind == _NVLIST:
            found[name], at = _pairs(data, at, depth + 1)
        elif kind == _NVLIST_ARRAY:
            lists = []
            for _ in range(count):
                nested, at = _pairs(data, at, depth + 1)
                lists.append(nested)
            found[name] = lists
    return found, at + 4


def _round_up(size: int, unit: int) -> int:
    return -(-size // unit) * unit
