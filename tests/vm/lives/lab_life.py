# SPDX-License-Identifier: GPL-2.0-or-later
"""The form of a life: an administrator's commands on one storage stack, from its making to its end.

Commands are bash, and end at the first failure. They can use these names:

- ``$A``, ``$B``, ...: the disks of the life, as this node calls them
- ``$DISKS``: those that are in the stack now, and ``$DISK``: the first of them
- ``$M`` and ``$S``: two empty directories
- ``intact FILE``: succeeds if the file or device holds all that was written so far
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from tools.lab.cluster import Cluster


@dataclass(frozen=True)
class Step:
    """One command on the running stack. If it changes the stack's disks, ``on`` has their letters afterwards."""

    name: str
    command: str
    on: str = ""


@dataclass(frozen=True, kw_only=True)
class Mirror:
    """The commands for a mirror of ``$A`` and ``$B`` that has lost a member."""

    begin: str  # on ``$DISKS``, even if a member is missing or outdated
    again: str  # unmounts the filesystem, checks it, and mounts it again
    fail: str = ""  # makes the mirror go on without ``$B``; without such a command, the disk vanishes


@dataclass(frozen=True, kw_only=True)
class Life:
    """A life runs in this order: create, begin, the steps, stop, check, begin, stop, destroy.

    While the stack runs, ``data`` is compared after each command, and gets one more block.
    """

    name: str
    disks: int = 1
    mib: int = 64  # of each disk
    on: str = "A"  # the disks of the new stack
    modules: str = ""
    needs: Callable[[Cluster], None] | None = None  # brings what the guests lack; it stays after the life
    guarded: str = ""  # a device of the stack that has a lease of its own, so that a rule must name it
    names: str = ""  # variables and functions for the commands
    prepare: str = ""  # runs on each node, and touches no disk
    create: str = ""
    begin: str  # must work on any node, also after a crash of the last one
    data: str = "$M/data"
    steps: tuple[Step, ...]
    stop: str  # also clears away what a refused ``begin`` has left; then it goes on after a failure
    check: str = ""
    destroy: str = "wipefs -qa $DISKS"
    mirror: Mirror | None = None
