# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the facts of a process that may run a virtual machine (proc(5), qemu(1)).

Not for an event loop.
"""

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
from enforcer.storage.guests.incoming import IncomingChannel, parse_incoming
from enforcer.storage.nodes import number_of
from enforcer.util.escape import for_terminal, from_bytes

QEMU, PROGRAM = "qemu:", "program:"  # how ``Handover.guest`` begins
_SNAPSHOTS = ("loadvm", "loadstate")  # options that load a saved state; the second one is Proxmox's


def is_qemu(comm: str) -> bool:
    """Return True for the names under which distributions and libvirt run QEMU."""
    return comm.startswith(("qemu-system", "qemu-kvm", "qemu:")) or comm == "kvm"


@dataclass(frozen=True, slots=True)
class GuestProcess:
    """A process that writes to a volume, or wants to."""

    comm: str
    guest: str = ""  # the same in both QEMUs of a migration; empty for another program, or without -uuid and -id
    incoming: bool = False  # it was started to listen for a migration, which may be long over
    # It was started to take a state in this other way, perhaps a saved one.
    other_channel: IncomingChannel = IncomingChannel.NONE
    sockets: frozenset[str] = frozenset()  # the paths that its -chardev options name
    has_tpm: bool = False  # of the kind that another process emulates

    @classmethod
    def from_command_line(cls, comm: str, line: Sequence[str]) -> GuestProcess:
        """Describe a process from its name and its command line."""
        if not is_qemu(comm):
            return cls(comm)
        given = [(option.lstrip("-"), value) for option, value in pairwise(line) if option.startswith("-")]
        options = dict(given)
        name = for_terminal((options.get("uuid") or options.get("id", "")).lower(), 64)
        source = parse_incoming([value for option, value in given if option == "incoming"])
        if source is not IncomingChannel.NONE and not options.keys().isdisjoint(_SNAPSHOTS):
            source = IncomingChannel.OTHER
        listens = source is IncomingChannel.SOCKET
        paths = (_split_key_values(value).get("path") for option, value in given if option == "chardev")
        sockets = frozenset(socket_path(path) for path in paths if path)
        has_tpm = any(option == "tpmdev" and "chardev" in _split_key_values(value) for option, value in given)
        return cls(comm, name and QEMU + name, listens, IncomingChannel.NONE if listens else source, sockets, has_tpm)

    @property
    def may_be_target(self) -> bool:
        """True if another QEMU may send it a running guest."""
        return self.incoming or self.other_channel is IncomingChannel.DEFERRED

    @property
    def may_have_helpers(self) -> bool:
        """True if another process may write a volume for this guest."""
        return self.has_tpm or bool(self.sockets)

    @property
    def heir_name(self) -> str:
        """The name that a hand-over must have to be for this process."""
        return self.guest or PROGRAM + self.comm


def _split_key_values(value: str) -> dict[str, str]:
    """Split ``KEY=VALUE,...``. Two commas stand for one in a value."""
    pairs = (each.replace("\0", ",").partition("=") for each in value.replace(",,", "\0").split(","))
    return {key: text for key, _, text in pairs}


def socket_path(path: str) -> str:
    """Normalize the path of a socket, without asking a filesystem."""
    return re.sub("^/var/run/", "/run/", os.path.normpath(path))


def command_line(pid: int) -> list[str]:
    """Return the arguments of a process; none if it is gone."""
    try:
        return [os.fsdecode(word) for word in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")[:-1]]
    except OSError:
        return []


def read_process(pid: int) -> GuestProcess:
    """Describe a process. The result has no name if the process is gone."""
    try:
        return GuestProcess.from_command_line(
            from_bytes(Path(f"/proc/{pid}/comm").read_bytes().rstrip(b"\n")), command_line(pid)
        )
    except OSError:
        return GuestProcess("")


def has_open(pid: int, dev: DevNum) -> bool:
    """Return True if the process has the device open, even for reading."""
    with contextlib.suppress(OSError):
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                if number_of(cached_stat(link)) == dev:
                    return True
    return False
