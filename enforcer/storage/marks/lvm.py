# SPDX-License-Identifier: GPL-2.0-or-later
"""The system ID in the metadata of an LVM volume group: the one host that may use it (lvmsystemid(7)).

The system ID stands before the first section of the text, so 8 KiB of it are enough. It says whose the group is, not
that it is in use, so it never moves.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache
from shlex import quote

from enforcer.storage.lvm.label import areas, slots
from enforcer.storage.marks.marks import Damaged, Mark, Read
from enforcer.util.escape import from_bytes

LAYER = "lvm-system-id"
TEXT_BYTES = 8192

_VALUE = re.compile(rb'\s*(\w+)\s*=\s*(?:"((?:[^"\\]|\\.)*)"|(\d+))')


def marks(head: bytes, read: Read, no_system_id: Callable[[], str] = str) -> tuple[Mark, ...]:
    """The mark of a volume group that belongs to one host; none without a system ID.

    ``no_system_id()``: why LVM has none here and what to set, "" if it has one.

    Raises Damaged, and what ``read`` raises.
    """
    best = _metadata(head, read)
    owner = from_bytes(best.get(b"system_id", b""))
    if not owner:
        return ()
    group = from_bytes(best.get(b"", b""))
    missing = no_system_id()
    return (
        Mark(
            LAYER,
            group,
            owner,
            f"the system ID of its volume group {group}: {owner}",
            remedy=f"on {owner}: vgexport {quote(group)}, and then here: vgimport {quote(group)}; see lvmsystemid(7)"
            + (f". If the group is this node's own: {missing}" if missing else ""),
        ),
    )


def volume_group(head: bytes, read: Read) -> str:
    """The group of a physical volume, or "" for another disk. Raises Damaged, and what ``read`` raises."""
    return from_bytes(_metadata(head, read).get(b"", b""))


def group_of_sanlock(head: bytes, read: Read) -> str:
    """As :func:`volume_group`, but "" unless lvmlockd keeps the group's locks in sanlock."""
    found = _metadata(head, read)
    return from_bytes(found[b""]) if found.get(b"lock_type") == b"sanlock" else ""


def _metadata(head: bytes, read: Read) -> dict[bytes, bytes]:
    """The newest copy of the group's own values; empty without a group."""
    best: dict[bytes, bytes] = {}
    damage: Damaged | None = None
    for offset, size in areas(head) or ():
        try:
            found = _group(offset, size, read)
        except Damaged as error:
            damage = error
            continue
        if found and _seqno(found) >= _seqno(best):
            best = found
    if not best and damage is not None:
        raise damage  # no copy of the metadata could be made out
    return best


def _group(start: int, size: int, read: Read) -> dict[bytes, bytes]:
    """Name (under b"") and plain values of the volume group in one metadata area; empty if it holds none."""
    found = slots(start, size, read)
    return values(found[0].text(read, TEXT_BYTES)) if found else {}


def values(text: bytes) -> dict[bytes, bytes]:
    """``system_id``, ``seqno`` and the like of the section that ``text`` begins with; b"" -> its name."""
    return dict(_values(text))


@lru_cache(maxsize=4)  # by the text, which each use reads from the disk
def _values(text: bytes) -> dict[bytes, bytes]:
    lines = text.split(b"\n")
    name, opened, _ = lines[0].partition(b"{")
    if not opened or not name.strip():
        raise Damaged("the metadata begins with no volume group", text[:512])
    found = {b"": name.strip()}
    for line in lines[1:]:
        if line.rstrip().endswith(b"{") or line.startswith(b"}"):
            break
        value = _VALUE.match(line)
        if value is not None:
            found[value[1]] = re.sub(rb"\\(.)", rb"\1", value[2]) if value[2] is not None else value[3][:18]
    return found


def _seqno(found: dict[bytes, bytes]) -> int:
    text = found.get(b"seqno", b"")
    return int(text) if text.isdigit() else -1
