# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads every kind of mark from one disk, with one read of its beginning and a few more.

It can take as long as the disk does, so it is not for an event loop.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from enforcer.storage.commands.transient_errors import is_transient
from enforcer.storage.commands.two_commands import run_both
from enforcer.storage.marks import lvm, mmp, ocfs2, reservation, sanlock
from enforcer.storage.marks.local_names import LocalNames
from enforcer.storage.marks.marks import ANY_DEVICE, DamagedMark, Mark, cached_head_reader, damaged_mark
from enforcer.storage.marks.medium import Medium, initiators_of, refuses_flush
from enforcer.storage.reservations.keys import is_same_node, key_of_node

HEAD_BYTES: Final = 1 << 14  # where every format begins: OCFS2's superblock ends at 12 KiB


def read_all_marks(
    medium: Medium,
    local: Callable[[], LocalNames],
    since_release: Callable[[bytes], tuple[Mark, ...]] = lambda _: (),
    path: str = ANY_DEVICE,
    lun: str = ANY_DEVICE,
    *,
    with_reservation: bool = True,
) -> tuple[Mark, ...]:
    """Read all marks on the disk, also excusable ones. Raises OSError if it cannot be read.

    ``local()`` is called only for a mark that needs a name of this node. ``since_release(head)``: the marks that only a
    record of the last release shows. ``path`` and ``lun``: the device file and its LUN, for the remedies.
    """
    read_reservation = partial(_reservation_marks, medium, local, path, lun)
    read_head = partial(medium.read, 0, HEAD_BYTES)
    head, reserved = run_both(read_head, read_reservation) if with_reservation else (read_head(), ())
    if reserved is None:  # the kernel has held the read back until that was over
        reserved = read_reservation() or ()
    readers: dict[str, Callable[[], tuple[Mark, ...]]] = {
        sanlock.LAYER: lambda: sanlock.read_marks(head, medium.read),
        lvm.LAYER: lambda: lvm.read_marks(head, cached_head_reader(head, medium.read), lambda: local().no_system_id),
        mmp.LAYER: lambda: mmp.read_marks(head, medium.read, path),
        ocfs2.LAYER: lambda: ocfs2.read_marks(head, medium.read, lambda: local().ocfs2, path),
    }
    found = [mark for layer, read in readers.items() for mark in _marks_or_damaged(layer, read)]
    return (*reserved, *found, *since_release(head))


def _reservation_marks(medium: Medium, local: Callable[[], LocalNames], path: str, lun: str) -> tuple[Mark, ...] | None:
    """Find the mark of a reservation.

    A failed query gives no mark. Returns None if the storage's error is transient.
    """
    try:
        return reservation.read_marks(
            medium.reserve_in,
            lambda: initiators_of(medium, local().initiators),
            path,
            lun,
            lambda key: any(is_same_node(key, key_of_node(name)) for name in local().names),
            partial(refuses_flush, medium),
        )
    except (OSError, DamagedMark) as error:
        return None if is_transient(error) else ()


def _marks_or_damaged(layer: str, read: Callable[[], tuple[Mark, ...]]) -> tuple[Mark, ...]:
    try:
        return read()
    except DamagedMark as error:
        return (damaged_mark(layer, error),)
