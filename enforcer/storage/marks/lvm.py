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

from enforcer.storage.lvm.label import metadata_areas, read_slots
from enforcer.storage.marks.marks import DamagedMark, Mark, Read
from enforcer.util.escape import from_bytes

LAYER = "lvm-system-id"
TEXT_BYTES = 8192

_VALUE = re.compile(rb'\s*(\w+)\s*=\s*(?:"((?:[^"\\]|\\.)*)"|(\d+))')


def read_marks(head: bytes, read: Read, no_system_id: Callable[[], str] = str) -> tuple[Mark, ...]:
    """Return the mark of a volume group that belongs to one host; none without a system ID.

    ``no_system_id()``: why LVM has none here and what to set, "" if it has one.

    Raises Damaged, and what ``read`` raises.
    """
    best = _newest_metadata(head, read)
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
    """Return the group of a physical volume, or "" for another disk.

    Raises DamagedMark, and what ``read`` raises.
    """
    return from_bytes(_newest_metadata(head, read).get(b"", b""))


def group_of_sanlock(head: bytes, read: Read) -> str:
    """Return the group as :func:`volume_group` does, or "" unless lvmlockd locks it in sanlock."""
    found = _newest_metadata(head, read)
    return from_bytes(found[b""]) if found.get(b"lock_type") == b"sanlock" else ""


def _newest_metadata(head: bytes, read: Read) -> dict[bytes, bytes]:
    """Return the newest copy of the group's own values; empty without a group."""
    best: dict[bytes, bytes] = {}
    damage: DamagedMark | None = None
    for offset, size in metadata_areas(head) or ():
        try:
            found = _read_group_values(offset, size, read)
        except DamagedMark as error:
            damage = error
            continue
        if found and _seqno(found) >= _seqno(best):
            best = found
    if not best and damage is not None:
        raise damage  # no copy of the metadata could be made out
    return best


def _read_group_values(start: int, size: int, read: Read) -> dict[bytes, bytes]:
    """Read the name (under b"") and plain values of the group in one metadata area.

    The result is empty if the area holds none.
    """
    found = read_slots(start, size, read)
    return parse_values(found[0].read_text(read, TEXT_BYTES)) if found else {}


def parse_values(text: bytes) -> dict[bytes, bytes]:
    """Parse ``system_id``, ``seqno`` and the like from the section that ``text`` begins with.

    The key b"" has the section's name.
    """
    return dict(_parse_values(text))


@lru_cache(maxsize=4)  # by the text, which each use reads from the disk
def _parse_values(text: bytes) -> dict[bytes, bytes]:
    lines = text.split(b"\n")
    name, opened, _ = lines[0].partition(b"{")
    if not opened or not name.strip():
        raise DamagedMark("the metadata begins with no volume group", text[:512])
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
