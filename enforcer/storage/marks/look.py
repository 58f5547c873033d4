# SPDX-License-Identifier: GPL-2.0-or-later
"""One look at one disk: every kind of mark that can be on it, from one read of its beginning and few more.

It can take as long as the disk takes, so it is no business of an event loop.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from enforcer.storage.commands.not_now import passes
from enforcer.storage.commands.two_commands import both
from enforcer.storage.marks import lvm, mmp, ocfs2, reservation, sanlock
from enforcer.storage.marks.local import Local
from enforcer.storage.marks.marks import ANY_DEVICE, Damaged, Mark, behind, damaged
from enforcer.storage.marks.medium import Medium, initiators_of, refuses_flush
from enforcer.storage.reservations.keys import key_of_node, same_node

HEAD_BYTES: Final = 1 << 14  # where every format begins: OCFS2's superblock ends at 12 KiB


def look(
    medium: Medium,
    local: Callable[[], Local],
    since_release: Callable[[bytes], tuple[Mark, ...]] = lambda _: (),
    path: str = ANY_DEVICE,
    lun: str = ANY_DEVICE,
    *,
    with_reservation: bool = True,
) -> tuple[Mark, ...]:
    """All marks on the disk, also excusable ones. Raises OSError if it cannot be read.

    ``local()`` is called only for a mark that needs a name of this node. ``since_release(head)``: the marks that only
    a record of the last release shows. ``path`` and ``lun``: the device file and its LUN, for the remedies.
    """
    read_reservation = partial(_reservation, medium, local, path, lun)
    read_head = partial(medium.read, 0, HEAD_BYTES)
    head, reserved = both(read_head, read_reservation) if with_reservation else (read_head(), ())
    if reserved is None:  # the kernel has held the read back until that was over
        reserved = read_reservation() or ()
    readers: dict[str, Callable[[], tuple[Mark, ...]]] = {
        sanlock.LAYER: lambda: sanlock.marks(head, medium.read),
        lvm.LAYER: lambda: lvm.marks(head, behind(head, medium.read), lambda: local().no_system_id),
        mmp.LAYER: lambda: mmp.marks(head, medium.read, path),
        ocfs2.LAYER: lambda: ocfs2.marks(head, medium.read, lambda: local().ocfs2, path),
    }
    found = [mark for layer, read in readers.items() for mark in _marks(layer, read)]
    return (*reserved, *found, *since_release(head))


def _reservation(medium: Medium, local: Callable[[], Local], path: str, lun: str) -> tuple[Mark, ...] | None:
    """Find the mark of a reservation. A failed query is none. None if the storage has said "not now"."""
    try:
        return reservation.marks(
            medium.reserve_in,
            lambda: initiators_of(medium, local().initiators),
            path,
            lun,
            lambda key: any(same_node(key, key_of_node(name)) for name in local().names),
            partial(refuses_flush, medium),
        )
    except (OSError, Damaged) as error:
        return None if passes(error) else ()


def _marks(layer: str, read: Callable[[], tuple[Mark, ...]]) -> tuple[Mark, ...]:
    try:
        return read()
    except Damaged as error:
        return (damaged(layer, error),)
