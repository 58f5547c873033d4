# SPDX-License-Identifier: GPL-2.0-or-later
"""Decide which marks of other machines one use may ignore. No I/O.

A fact about the owner exempts a mark after a short watch. If only the owner's identity is known, ext4's MMP mark must
stand still for two of its intervals. A system ID has no heartbeat, so it needs proof that its owner is not active.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from enforcer.daemon.checks.mark_peers import MarkPeer
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.lease import TAKEN_OVER, HeldLease
from enforcer.storage.marks import lvm, mmp
from enforcer.storage.marks.marks import Mark, MarkOwners

#: A mark with the resources of its disk.
MarkKey = tuple[tuple[ResourceId, ...], Mark]


def mark_key(device: Device, mark: Mark) -> MarkKey:
    """Identify a mark and its pulse, on any path. A system ID is one mark on all disks of its group."""
    return () if mark.layer == lvm.LAYER else device.resources, replace(mark, remedy="")


@dataclass(frozen=True, slots=True)
class MarkCaller:
    """The facts about a caller that can exempt a mark."""

    vouched: bool = False  # the cluster manager has seen to it that no other node uses the device
    members: tuple[str, ...] = ()  # the nodes of that manager
    guest_disk: Device | None = None  # the caller is the host's QEMU, and opens this device


ORDINARY_CALLER = MarkCaller()


@dataclass(frozen=True, slots=True)
class MarkExemptions:
    """The facts that can exempt marks for one use.

    ``leases`` are those on its LUNs, read after ``peers``; None if they were not read.
    """

    owners: MarkOwners
    caller: MarkCaller
    media: Sequence[Sequence[Device]]  # each by all its paths
    cleared: Collection[MarkKey]
    peers: Sequence[MarkPeer] = ()
    leases: Sequence[HeldLease] | None = None
    marked: Mapping[Device, Sequence[Mark]] = field(default_factory=dict)

    def is_exempt(self, device: Device, mark: Mark) -> bool:
        """True if the mark needs no more than the short watch."""
        if self.owners.excuses(mark) or mark_key(device, mark) in self.cleared:
            return True
        if mark.layer != lvm.LAYER:
            return False
        if self.caller.vouched or self._is_guest_disk(device):
            return True
        return bool(self._owners(mark)) and not self.reason_not_exempt(device, mark)

    def is_exempt_when_still(self, device: Device, mark: Mark) -> bool:
        """True for an MMP mark that is exempt once it has stood still for ``Mark.still_s``."""
        if mark.layer != mmp.LAYER:
            return False
        if self.caller.guest_disk is not None:
            return True
        if self.caller.vouched and any(self._is_owner(member, mark) for member in self.caller.members):
            return True
        return bool(self._owners(mark)) and not self.reason_not_exempt(device, mark)

    def reason_not_exempt(self, device: Device, mark: Mark) -> str:
        """Return why a mark is not exempt although a node of this cluster owns it.

        It returns "" if the mark is exempt, and for other marks.
        """
        for peer in self._owners(mark):
            if mark.layer == lvm.LAYER and (reason := self._reason_maybe_active(peer, device, mark)):
                return f"{peer.node} {reason}"
            if mark.layer == mmp.LAYER and peer.may_write_unguarded(device.resources):
                return f"{peer.node} does not enforce leases on this disk"
        return ""

    def is_exempt_after_release(self, device: Device, mark: Mark) -> bool:
        """True for a system ID that is exempt once its live owner has released its leases.

        The owner must also have published that.
        """
        peers = [replace(peer, unleased=frozenset()) if peer.unleased else peer for peer in self.peers]
        idle = replace(self, leases=(), peers=peers)
        return not self.is_exempt(device, mark) and idle.is_exempt(device, mark)

    def _is_owner(self, member: str, mark: Mark) -> bool:
        """Return True if a node of the cluster manager has left the mark, which has its host name."""
        return _is_same_host(mark.owner or "", member) or any(
            peer.has_manager_name(member) for peer in self._owners(mark)
        )

    def _owners(self, mark: Mark) -> list[MarkPeer]:
        """List the peers that may own a mark.

        Several nodes have one system ID if they were cloned.
        """
        return [peer for peer in self.peers if mark.owner in peer.names]

    def _reason_maybe_active(self, peer: MarkPeer, device: Device, mark: Mark) -> str:
        if self.leases is None:
            return "may hold a lease on this disk"
        if any(each.liveness not in TAKEN_OVER for each in peer.leases_on(self.leases, device.resources)):
            return "still holds a lease on this disk"
        # A use of another volume, or of the metadata alone, takes over none of these leases. They prove silence anyway.
        held = [
            each
            for each in peer.leases_on(self.leases, self._disks_with_system_id(device, mark))
            if each.liveness in TAKEN_OVER
        ]
        is_silent = not peer.live and any(each.lease.holder.boot_id == peer.boot_id for each in held)
        return (
            ""
            if is_silent and not peer.may_write_unguarded(device.resources)
            else peer.unleased_use_reason(device.resources)
        )

    def _disks_with_system_id(self, device: Device, mark: Mark) -> list[ResourceId]:
        """List the disks that carry this system ID. The volumes in use need not lie on each of them."""
        same = mark_key(device, mark)
        disks = [x for x, found in self.marked.items() if any(mark_key(x, each) == same for each in found)]
        return [resource for disk in (device, *disks) for resource in disk.resources]

    def _is_guest_disk(self, device: Device) -> bool:
        """True if QEMU opens the device or a disk around it. A volume of the group stands on the device instead."""
        opened = self.caller.guest_disk
        if opened is None:
            return False
        paths: set[DevNum] = {each.dev for medium in self.media if device in medium for each in medium}
        return opened.dev in paths or paths.isdisjoint(opened.below)


def _is_same_host(host: str, member: str) -> bool:
    """Return True if two names denote the same host.

    A cluster manager may know a host with or without its domain. Two different domains are two hosts.
    """
    return host == member or host.partition(".")[0] == member or host == member.partition(".")[0]
