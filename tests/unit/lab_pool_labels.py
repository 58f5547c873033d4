# SPDX-License-Identifier: GPL-2.0-or-later
"""Labels and lists as ZFS writes them. The cases in ``tests/vm/lives`` read the real ones."""

from __future__ import annotations

import struct

ZFS_LIST_AT = 16 << 10


def _padded(data, unit):
    return data + bytes(-len(data) % unit)


def xdr(pairs):
    """A flat list of numbers and strings, as in a label."""
    out = b"\x01\x01\0\0" + struct.pack(">II", 0, 1)
    for name, value in pairs.items():
        if isinstance(value, int):
            typed = struct.pack(">IIQ", 8, 1, value)
        else:
            typed = struct.pack(">III", 9, 1, len(value)) + _padded(value, 4)
        body = struct.pack(">I", len(name)) + _padded(name, 4) + typed
        out += struct.pack(">II", 8 + len(body), 0) + body
    return out + bytes(8)


def native(pairs):
    """A list of numbers, strings, lists and arrays of lists, as in an ioctl."""
    return b"\0\x01\0\0" + struct.pack("=II", 0, 1) + _native_pairs(pairs)


def _native_pairs(pairs):
    out = b""
    for name, value in pairs.items():
        if isinstance(value, int):
            kind, count, data, after = 8, 1, struct.pack("=Q", value), b""
        elif isinstance(value, bytes):
            kind, count, data, after = 9, 1, value + b"\0", b""
        elif isinstance(value, dict):
            kind, count, data, after = 19, 1, bytes(24), _native_pairs(value)
        else:
            kind, count, data, after = 20, len(value), bytes(32 * len(value)), b"".join(map(_native_pairs, value))
        body = _padded(name + b"\0", 8) + _padded(data, 8)
        out += struct.pack("=ihhii", 16 + len(body), len(name) + 1, 0, count, kind) + body + after
    return out + bytes(4)


def zfs_label(guid, name=b"tank", *, txg=4, state=0):
    return xdr({b"version": 5000, b"name": name, b"state": state, b"txg": txg, b"pool_guid": guid})


SPARE = xdr({b"version": 5000, b"state": 3, b"guid": 99})
