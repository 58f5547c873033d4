# SPDX-License-Identifier: GPL-2.0-or-later
"""What /proc tells of a process that may run a virtual machine (proc(5), qemu(1)). Not for an event loop."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from enforcer.linux.files.file_stat import cached_stat
from enforcer.model.disks.resource import DevNum
from enforcer.storage.guests.incoming import Channel, channel
from enforcer.storage.nodes import number_of
from enforcer.util.escape import for_terminal, from_bytes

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
    sockets: frozenset[str] = frozenset()  # the paths that its -chardev options name
    has_tpm: bool = False  # of the kind that another process emulates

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
        paths = (_keys(value).get("path") for option, value in given if option == "chardev")
        sockets = frozenset(socket_path(path) for path in paths if path)
        has_tpm = any(option == "tpmdev" and "chardev" in _keys(value) for option, value in given)
        return cls(comm, name and QEMU + name, listens, Channel.NONE if listens else way, sockets, has_tpm)

    @property
    def may_be_target(self) -> bool:
        """True if another QEMU may send it a running guest."""
        return self.incoming or self.unproven is Channel.DEFERRED

    @property
    def may_have_helpers(self) -> bool:
        """True if another process may write a volume for this guest."""
        return self.has_tpm or bool(self.sockets)

    @property
    def heir_as(self) -> str:
        """What a hand-over must name to be for this process."""
        return self.guest or PROGRAM + self.comm


def _keys(value: str) -> dict[str, str]:
    """Split ``KEY=VALUE,...``. Two commas stand for one in a value."""
    pairs = (each.replace("\0", ",").partition("=") for each in value.replace(",,", "\0").split(","))
    return {key: text for key, _, text in pairs}


def socket_path(path: str) -> str:
    """Spell the path of a socket in one way, without asking a filesystem."""
    return re.sub("^/var/run/", "/run/", os.path.normpath(path))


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
