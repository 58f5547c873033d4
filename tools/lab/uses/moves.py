# SPDX-License-Identifier: GPL-2.0-or-later
"""A script that ends a use on one node, and mounts the disk on the other with its next line."""

from __future__ import annotations

from collections.abc import Callable
from itertools import cycle, islice

from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses.ways import MOUNT_POINT

MKFS = "mkfs.ext4 -qF -E nodiscard {0} 8M"
CLOSE = (  # the program runs on, so the holder keeps the lease for its whole grace
    "rm -f /run/shut; (exec 3<>{0}; exec 3>&-; touch /run/shut; exec sleep 8) >/dev/null 2>&1 </dev/null &"
    " until [ -e /run/shut ]; do sleep 0.05; done"
)
# An odd number, so that each node comes to each of them.
_ENDS = (MKFS, "true", "e2fsck -fp {0}", CLOSE, "parted -s {0} print")


def move(story: Story, device: Callable[[Node], str], count: int) -> None:
    """Move a disk back and forth. Each move ends with an umount, and perhaps another use. Raises NotAsTold."""
    here, there = story.cluster.nodes
    for end in islice(cycle(_ENDS), count):
        story.works(here, f"! mountpoint -q {MOUNT_POINT} || umount {MOUNT_POINT} || exit; {end.format(device(here))}")
        story.works(there, f"mount -t ext4 {device(there)} {MOUNT_POINT}")
        story.works(there, f"touch {MOUNT_POINT}/{there.name}")
        here, there = there, here
    story.works(here, f"umount {MOUNT_POINT}")
