# SPDX-License-Identifier: GPL-2.0-or-later
"""One look at one disk: every kind of mark that can be on it, from one read of its beginning and few more.

It can take as long as the disk takes, so it is no business of an event loop.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from enforcer.storage.two_commands import both
from enforcer.storage.vetoes import lvm, mmp, ocfs2, reservation, sanlock
from enforcer.storage.vetoes.local import Local
from enforcer.storage.vetoes.marks import ANY_DEVICE, Damaged, Mark, damaged
from enforcer.storage.vetoes.medium import Medium

HEAD_BYTES: Final = 1 << 14  # where every format begins: OCFS2's superblock ends at 12 KiB


def look(
    medium: Medium,
    local: Callable[[], Local],
    since_release: Callable[[bytes], tuple[Mark, ...]] = lambda _: (),
    path: str = ANY_DEVICE,
    lun: str = ANY_DEVICE,
) -> tuple[Mark, ...]:
    """All marks on the disk, also excusable ones. Raises OSError if it cannot be read.

    ``local()`` is called only for a mark that needs a name of this node. ``since_release(head)``: the marks that only
    a record of the last release shows. ``path`` and ``lun``: the device file and its LUN, for the remedies.
    """
    head, reserved = both(
        lambda: medium.read(0, HEAD_BYTES),
        lambda: _marks(
            reservation.LAYER, lambda: reservation.marks(medium.reserve_in, lambda: local().initiators, path, lun)
        ),
    )
    readers: dict[str, Callable[[], tuple[Mark, ...]]] = {
        sanlock.LAYER: lambda: sanlock.marks(head, medium.read),
        lvm.LAYER: lambda: lvm.marks(head, medium.read, lambda: local().no_system_id),
        mmp.LAYER: lambda: mmp.marks(head, medium.read, path),
        ocfs2.LAYER: lambda: ocfs2.marks(head, medium.read, lambda: local().ocfs2, path),
    }
    found = [mark for layer, read in readers.items() for mark in _marks(layer, read)]
    return (*reserved, *found, *since_release(head))


def _marks(layer: str, read: Callable[[], tuple[Mark, ...]]) -> tuple[Mark, ...]:
    try:
        return read()
    except Damaged as error:
        return (damaged(layer, error),)
