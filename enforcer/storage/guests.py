# SPDX-License-Identifier: GPL-2.0-or-later
"""What /proc tells of a process that may run a virtual machine (proc(5), qemu(1)). Not for an event loop."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from enforcer.model.escape import for_terminal, from_bytes
from enforcer.model.files import cached_stat
from enforcer.model.resource import DevNum
from enforcer.storage.incoming import Channel, channel
from enforcer.storage.nodes import number_of

QEMU, PROGRAM = "qemu:", "program:"  # how ``Handover.guest`` begins
_SNAPSHOTS = ("loadvm", "loadstate")  # options that load a saved state; the second one is Proxmox's


def is_qemu(comm: str) -> bool:
    """True for the names under which distributions and libvirt run it."""
    return comm.startswith(("qemu-system", "qemu-kvm", "qemu:")) or comm == "kvm"


@dataclass(frozen=True, slots=True)
class Process:
    """One that writes to a volume, or wants to."""

    comm: str
    guest: str = ""  # the same in both QEMUs of a migration; empty for another program, or without -uuid and -id
    incoming: bool = False  # it was started to listen for a migration, which may be long over
    unproven: Channel = Channel.NONE  # it was started to take a state in this other way, perhaps a saved one

    @classmethod
    def of(cls, comm: str, line: Sequence[str]) -> Process:
        """By its name and its command line."""
        if not is_qemu(comm):
            return cls(comm)
        given = [(option.lstrip("-"), value) for option, value in pairwise(line) if option.startswith("-")]
        options = dict(given)
        name = for_terminal((options.get("uuid") or options.get("id", "")).lower(), 64)
        way = channel([value for option, value in given if option == "incoming"])
        if way is not Channel.NONE and not options.keys().isdisjoint(_SNAPSHOTS):
            way = Channel.OTHER
        listens = way is Channel.SOCKET
        return cls(comm, name and QEMU + name, listens, Channel.NONE if listens else way)

    @property
    def heir_as(self) -> str:
        """What a hand-over must name to be for this process."""
        return self.guest or PROGRAM + self.comm


def command_line(pid: int) -> list[str]:
    """Its words; none if the process is gone."""
    try:
        return [os.fsdecode(word) for word in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")[:-1]]
    except OSError:
        return []


def process(pid: int) -> Process:
    """One without a name if it is gone."""
    try:
        return Process.of(from_bytes(Path(f"/proc/{pid}/comm").read_bytes().rstrip(b"\n")), command_line(pid))
    except OSError:
        return Process("")


def has_open(pid: int, dev: DevNum) -> bool:
    """True if the process has the device open, even for reading."""
    with contextlib.suppress(OSError):
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                if number_of(cached_stat(link)) == dev:
                    return True
    return False
