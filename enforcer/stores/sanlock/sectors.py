# SPDX-License-Identifier: GPL-2.0-or-later
"""The two edits of sanlock's own sectors that its daemon has no call for. Pure.

The layouts are those of src/leader.h and src/paxos_dblock.h. A lease has its leader in the first sector, and from the
third on one ballot for each host.
"""

from __future__ import annotations

import struct

from enforcer.util.crc32c import crc32c

_SEED = 0xFFFFFFFE
_VERSION_AT, _LVER_AT, _TIMESTAMP_AT, _CHECKSUM_AT = 4, 48, 152, 168
_BALLOT = struct.Struct("<40xQI")  # its lver, and the checksum of all before that
_PAXOS_VERSION = 0x00060004
_OLD_VERSIONS = {0x12212010: 0x00030004, 0x06152010: _PAXOS_VERSION}  # of delta and paxos leases, by their magic
FIRST_BALLOT = 2


def in_old_version(data: bytes, sector_bytes: int) -> bytes:
    """Give freshly formatted leases the version that sanlock 3 reads. Newer daemons keep the version that they find."""
    sectors = [data[at : at + sector_bytes] for at in range(0, len(data), sector_bytes)]
    edited = {sector: _in_old_version(sector) for sector in set(sectors)}
    return b"".join(edited[sector] for sector in sectors)


def caught_up_leader(lease: bytes, sector_bytes: int) -> bytes | None:
    """Make the leader that the release of the newest ballot writes, if a late write has set the real one behind it.

    A bid is for the leader's lver plus one, and fails on a ballot with a higher one. sanlock 3.8.5 then repeats that
    bid for ever, whereas 3.9.5 skips ahead (``larger_lver`` in src/paxos_lease.c). This leader has the same effect.
    """
    leader = bytearray(lease[:sector_bytes])
    (lver,) = struct.unpack_from("<Q", leader, _LVER_AT)
    newest = 0
    for at in range(FIRST_BALLOT * sector_bytes, len(lease), sector_bytes):
        bid, checksum = _BALLOT.unpack_from(lease, at)
        if bid > max(newest, lver + 1) and checksum == crc32c(lease[at : at + _BALLOT.size - 4], _SEED):
            newest = bid
    (version,) = struct.unpack_from("<I", leader, _VERSION_AT)
    if not newest or version != _PAXOS_VERSION or _with_checksum(leader) != leader:
        return None
    struct.pack_into("<Q", leader, _LVER_AT, newest)
    struct.pack_into("<Q", leader, _TIMESTAMP_AT, 0)
    return _with_checksum(leader)


def _in_old_version(sector: bytes) -> bytes:
    magic, version = struct.unpack_from("<II", sector)
    old = _OLD_VERSIONS.get(magic, version)
    return sector if old == version else _with_checksum(struct.pack("<II", magic, old) + sector[8:])


def _with_checksum(leader: bytes | bytearray) -> bytes:
    head = bytes(leader[:_CHECKSUM_AT])
    return head + struct.pack("<I", crc32c(head, _SEED)) + leader[_CHECKSUM_AT + 4 :]
