# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the facts about a caller that can excuse a mark on the disk."""

from __future__ import annotations

from enforcer.cluster.view import OpinionKind
from enforcer.daemon.checks.mark_exemptions import MarkCaller
from enforcer.daemon.requests import callers
from enforcer.daemon.requests.request import Request
from enforcer.model.disks.resource import Device, UseKind
from enforcer.storage.guests.qemu import is_qemu

# Only root installs programs there. RHEL has /usr/libexec/qemu-kvm.
_TRUSTED_DIRS = frozenset({"/usr/bin", "/usr/libexec", "/usr/local/bin"})


def caller_facts_of(request: Request, device: Device) -> MarkCaller:
    """Describe the caller, after the cluster manager has been asked."""
    opinion = request.opinion
    return MarkCaller(opinion.kind is OpinionKind.VOUCHES, opinion.members, device if _is_hosts_qemu(request) else None)


def _is_hosts_qemu(request: Request) -> bool:
    """Return True if the caller is the host's own QEMU, and opens a disk for writing.

    Any process can call itself QEMU, and a container can put any file at QEMU's path.
    """
    program = request.caller.exe
    directory, _, name = program.rpartition("/")
    is_named = request.kind is UseKind.WRITE_OPEN and directory in _TRUSTED_DIRS and is_qemu(name)
    return is_named and callers.runs_program(request.entry.tid, program)
