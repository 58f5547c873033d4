# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks if a persistent reservation of SCSI-3 or NVMe would refuse this node's writes.

Format: PERSISTENT RESERVE IN, SPC-4 6.15, big-endian; TransportID, SPC-4 7.6.4. READ RESERVATION reports whether there
is one; READ FULL STATUS, which a target need not know, reports by which initiators it was registered. An initiator of
this node that is entitled is no objection: with fence_scsi or mpathpersist every living node is a registrant.

The storage enforces its reservation anyway, so that is a mark only if it provably shuts this node out.

No fact about a node excuses a reservation: fenced or not, as long as it stands our writes fail with a conflict, in the
middle of a journal's replay. It has to be preempted or released first.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Sequence, Set
from enum import IntEnum
from typing import NamedTuple

from enforcer.model.reservations.reservation import KEY_MARK
from enforcer.storage.marks.marks import ANY_DEVICE, DamagedMark, Mark
from enforcer.storage.reservations.initiators import NVME
from enforcer.util.escape import from_bytes

LAYER = "scsi-pr"
THIS_NODE = "this node"  # stands for an NVMe host identifier that the path itself has


class PersistentReserveIn(IntEnum):
    """Service actions of PERSISTENT RESERVE IN."""

    READ_KEYS = 0
    READ_RESERVATION = 1
    READ_FULL_STATUS = 3


#: Parameter data of a service action, or None if the device knows no such command. Raises OSError.
ReserveIn = Callable[[PersistentReserveIn], bytes | None]

_SCSI_REMEDY = "let its holder release it, or preempt it; to see it: sg_persist --in --read-full-status {path}"
_OWN_REMEDY = (
    "mount-enforcer has made it; set [lost] reservation here, or on its holder: enforcer reservation clear {lun}"
)
_NVME_REMEDY = "let its holder release it, or preempt it; to see it: nvme resv-report --eds {path}"
_HOLDER_ONLY = {1: "Write Exclusive", 3: "Exclusive Access"}
_REGISTRANTS = {
    5: "Write Exclusive, registrants only",
    6: "Exclusive Access, registrants only",
    7: "Write Exclusive, all registrants",
    8: "Exclusive Access, all registrants",
}
_ALL_REGISTRANTS = 7  # this type and the next
_UNREAD_NAME = re.compile("[0-9a-f]*")  # of a transport that transport_id() does not know


class Reservation(NamedTuple):
    """The reservation in force. ``key`` is 0 for the types that all registrants hold."""

    key: int
    type: int


class Registrant(NamedTuple):
    """One I_T nexus that is registered; ``initiator`` as in ``initiators``, escaped."""

    key: int
    holds: bool
    initiator: str


def read_marks(
    reserve_in: ReserveIn,
    initiators: Callable[[], Set[str]],
    path: str = ANY_DEVICE,
    lun: str = ANY_DEVICE,
    own_key: Callable[[int], bool] = lambda _: False,
    refused: Callable[[], bool] = lambda: False,
) -> tuple[Mark, ...]:
    """Return the mark of a reservation under which none of this node's ``initiators()`` may write.

    For the remedy, ``path`` is the device file here, and ``lun`` the name that other nodes know too. If the names do
    not decide it: ``own_key`` knows the keys that this node makes, and ``refused()`` tries a write. Raises Damaged, and
    what ``reserve_in`` raises.
    """
    answer = reserve_in(PersistentReserveIn.READ_RESERVATION)
    found = parse_reservation(answer) if answer is not None else None
    if found is None:
        return ()
    registered = read_registrants(reserve_in)
    may_write = is_entitled(found, registered, initiators())
    if may_write:
        return ()
    listed = [each.key for each in registered]
    if not listed and found.type in _REGISTRANTS:
        listed += parse_keys(reserve_in(PersistentReserveIn.READ_KEYS) or bytes(8))
    ours_alone = all(key >> 48 << 48 == KEY_MARK for key in listed or [found.key])
    writers = listed if found.type in _REGISTRANTS else [found.key]
    if may_write is None and not (ours_alone and not any(map(own_key, writers))) and not refused():
        return ()
    holders = ", ".join(dict.fromkeys(each.initiator for each in registered if each.holds))
    nvme = any(each.initiator.startswith(NVME) for each in registered)
    return (
        Mark(
            LAYER,
            "",
            holders or f"key {found.key:#x}",
            f"its {'NVMe' if nvme else 'SCSI'} reservation ({type_name(found)}): "
            f"held by {holders or f'key {found.key:#x}'}",
            excusable=False,
            remedy=(_OWN_REMEDY if ours_alone else _NVME_REMEDY if nvme else _SCSI_REMEDY).format(path=path, lun=lun),
        ),
    )


def read_registrants(reserve_in: ReserveIn) -> tuple[Registrant, ...]:
    """List the registrants; none if the target does not report them, or they overflow an answer."""
    try:
        return parse_registrants(reserve_in(PersistentReserveIn.READ_FULL_STATUS) or bytes(8))
    except (OSError, DamagedMark):
        return ()


def is_entitled(found: Reservation, registered: Sequence[Registrant], initiators: Set[str]) -> bool | None:
    """Return True if one of these initiators may write.

    Returns None if the registrants have no names to compare them with.
    """
    writers = [each.initiator for each in registered if each.holds or found.type in _REGISTRANTS]
    if not {THIS_NODE, *initiators}.isdisjoint(writers):
        return True
    known = {NVME, *map(_transport, initiators)} - {""}  # an NVMe path reports its own name
    return False if writers and known.issuperset(map(_transport, writers)) else None


def _transport(initiator: str) -> str:
    if _UNREAD_NAME.fullmatch(initiator):
        return ""
    return next(filter(initiator.startswith, ("fc.", "sas.", NVME)), "iscsi")


def type_name(found: Reservation) -> str:
    """Return the name of a reservation's type in SPC-4."""
    return _HOLDER_ONLY.get(found.type) or _REGISTRANTS.get(found.type) or f"type {found.type:x}h"


def parse_reservation(data: bytes) -> Reservation | None:
    """Parse the answer to READ RESERVATION; None if there is no reservation.

    Raises DamagedMark.
    """
    body = _body(data)
    if not body:
        return None
    if len(body) < 16:
        raise DamagedMark("the answer to READ RESERVATION is cut short", data)
    return Reservation(struct.unpack_from(">Q", body)[0], body[13] & 0xF)


def parse_keys(data: bytes) -> tuple[int, ...]:
    """Parse the answer to READ KEYS: one key for each registered I_T nexus, in no order.

    Raises DamagedMark.
    """
    return tuple(key for (key,) in struct.iter_unpack(">Q", _body(data)[: len(_body(data)) // 8 * 8]))


def parse_registrants(data: bytes) -> tuple[Registrant, ...]:
    """Parse the answer to READ FULL STATUS. Raises DamagedMark."""
    body, found, at = _body(data), [], 0
    while at < len(body):
        if at + 24 > len(body):
            raise DamagedMark("the answer to READ FULL STATUS is cut short", data)
        key, flags, length = struct.unpack_from(">Q4xB7xI", body, at)
        if at + 24 + length > len(body):
            raise DamagedMark("the answer to READ FULL STATUS is cut short", data)
        found.append(Registrant(key, bool(flags & 1), transport_id(body[at + 24 : at + 24 + length])))
        at += 24 + length
    return tuple(found)


def transport_id(data: bytes) -> str:
    """Format a TransportID as an initiator name.

    That is ``fc.5001...``, ``sas.5...``, the name of an iSCSI initiator without its session, or plain hex.
    """
    protocol = data[0] & 0xF if data else None
    if protocol == 0 and len(data) >= 16:
        return f"fc.{data[8:16].hex()}"
    if protocol == 6 and len(data) >= 12:
        return f"sas.{data[4:12].hex()}"
    if protocol == 5 and len(data) > 4:
        return from_bytes(data[4:]).partition(",i,0x")[0].lower()
    return data.hex()


def encode_answer(action: PersistentReserveIn, type_: int, registered: Sequence[Registrant]) -> bytes:
    """Encode the answer that a SCSI disk with this reservation would give.

    Initiators are named as those of iSCSI.
    """
    if action is PersistentReserveIn.READ_KEYS:
        body = b"".join(struct.pack(">Q", each.key) for each in registered)
    elif action is PersistentReserveIn.READ_RESERVATION:
        holder = next((each.key for each in registered if each.holds and type_ < _ALL_REGISTRANTS), 0)
        body = struct.pack(">Q5xB2x", holder, type_) if type_ else b""
    else:
        names = [b"\5\0\0\0" + each.initiator.encode() for each in registered]
        body = b"".join(
            struct.pack(">Q4xB7xI", each.key, each.holds, len(name)) + name
            for each, name in zip(registered, names, strict=True)
        )
    return struct.pack(">II", 0, len(body)) + body


def _body(data: bytes) -> bytes:
    if len(data) < 8:
        raise DamagedMark("an answer to PERSISTENT RESERVE IN is cut short", data)
    length = struct.unpack_from(">I", data, 4)[0]
    if len(data) < 8 + length:
        raise DamagedMark("an answer to PERSISTENT RESERVE IN is cut short", data)
    return data[8 : 8 + length]
