# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the facts about a caller that can excuse a mark on the disk."""

from __future__ import annotations

from enforcer.cluster.view import Stance
from enforcer.daemon.checks.mark_exemptions import Asker
from enforcer.daemon.requests import callers
from enforcer.daemon.requests.request import Request
from enforcer.model.disks.resource import Device, UseKind
from enforcer.storage.guests.qemu import is_qemu

# Only root installs programs there. RHEL has /usr/libexec/qemu-kvm.
_PLACES = frozenset({"/usr/bin", "/usr/libexec", "/usr/local/bin"})


def asker_of(request: Request, device: Device) -> Asker:
    """Describe the caller, after the cluster manager has been asked."""
    opinion = request.opinion
    return Asker(opinion.stance is Stance.VOUCHES, opinion.members, device if _is_hosts_qemu(request) else None)


def _is_hosts_qemu(request: Request) -> bool:
    """Any process can call itself QEMU, and a container can put any file at QEMU's path."""
    program = request.caller.exe
    place, _, name = program.rpartition("/")
    is_named = request.kind is UseKind.WRITE_OPEN and place in _PLACES and is_qemu(name)
    return is_named and callers.runs(request.entry.tid, program)
