# SPDX-License-Identifier: GPL-2.0-or-later
"""Decides which marks of other machines one use may pass over. No I/O.

A fact about the owner excuses a mark after a short watch. Where it is only known who the owner is, ext4's MMP mark must
stand still for two of its intervals. A system ID has no heartbeat, so it needs proof that its owner is not at work.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from enforcer.daemon.checks.mark_peers import Peer
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.lease import TAKEN_OVER, HeldLease
from enforcer.storage.marks import lvm, mmp
from enforcer.storage.marks.marks import Mark, MarkOwners

#: A mark with the resources of its disk.
Sighting = tuple[tuple[ResourceId, ...], Mark]


def sighting(device: Device, mark: Mark) -> Sighting:
    """Identify a mark and its pulse, on any path. A system ID is one mark on all disks of its group."""
    return () if mark.layer == lvm.LAYER else device.resources, replace(mark, remedy="")


@dataclass(frozen=True, slots=True)
class Asker:
    """The facts about a caller that can excuse a mark."""

    vouched: bool = False  # the cluster manager has seen to it that no other node uses the device
    members: tuple[str, ...] = ()  # the nodes of that manager
    guest_disk: Device | None = None  # the caller is the host's QEMU, and opens this device


ANYBODY = Asker()


@dataclass(frozen=True, slots=True)
class Excuses:
    """All that is known at one use. ``leases``: those on its LUNs, read after ``peers``; None if they were not read."""

    owners: MarkOwners
    asker: Asker
    media: Sequence[Sequence[Device]]  # each by all its paths
    cleared: Collection[Sighting]
    peers: Sequence[Peer] = ()
    leases: Sequence[HeldLease] | None = None
    marked: Mapping[Device, Sequence[Mark]] = field(default_factory=dict)

    def at_once(self, device: Device, mark: Mark) -> bool:
        """True if the mark needs no more than the short watch."""
        if self.owners.excuse(mark) or sighting(device, mark) in self.cleared:
            return True
        if mark.layer != lvm.LAYER:
            return False
        if self.asker.vouched or self._is_guest_disk(device):
            return True
        return bool(self._owners(mark)) and not self.doubt(device, mark)

    def when_still(self, device: Device, mark: Mark) -> bool:
        """True for an MMP mark that is excused once it has stood still for ``Mark.still_s``."""
        if mark.layer != mmp.LAYER:
            return False
        if self.asker.guest_disk is not None:
            return True
        if self.asker.vouched and any(self._is_owner(member, mark) for member in self.asker.members):
            return True
        return bool(self._owners(mark)) and not self.doubt(device, mark)

    def doubt(self, device: Device, mark: Mark) -> str:
        """Say why it is no excuse that a node of this cluster owns the mark. "" if it is one, or for other marks."""
        for peer in self._owners(mark):
            if mark.layer == lvm.LAYER and (why := self._at_work(peer, device, mark)):
                return f"{peer.node} {why}"
            if mark.layer == mmp.LAYER and peer.may_write_unasked(device.resources):
                return f"{peer.node} does not enforce leases on this disk"
        return ""

    def lacks_only_a_release(self, device: Device, mark: Mark) -> bool:
        """True for a system ID that will be excused when its live owner has given its leases back and said so."""
        peers = [replace(peer, unleased=frozenset()) if peer.unleased else peer for peer in self.peers]
        idle = replace(self, leases=(), peers=peers)
        return not self.at_once(device, mark) and idle.at_once(device, mark)

    def _is_owner(self, member: str, mark: Mark) -> bool:
        """Tell whether a node of the cluster manager has left the mark, which has its host name."""
        return _is_same_host(mark.owner or "", member) or any(peer.is_called(member) for peer in self._owners(mark))

    def _owners(self, mark: Mark) -> list[Peer]:
        """Several nodes have one system ID if they were cloned."""
        return [peer for peer in self.peers if mark.owner in peer.names]

    def _at_work(self, peer: Peer, device: Device, mark: Mark) -> str:
        if self.leases is None:
            return "may hold a lease on this disk"
        if any(each.liveness not in TAKEN_OVER for each in peer.held(self.leases, device.resources)):
            return "still holds a lease on this disk"
        # A use of another volume, or of the metadata alone, takes over none of these leases. They prove silence anyway.
        held = [each for each in peer.held(self.leases, self._group(device, mark)) if each.liveness in TAKEN_OVER]
        is_silent = not peer.live and any(each.lease.holder.boot_id == peer.boot_id for each in held)
        return "" if is_silent and not peer.may_write_unasked(device.resources) else peer.doubt(device.resources)

    def _group(self, device: Device, mark: Mark) -> list[ResourceId]:
        """List the disks that carry this system ID. The volumes in use need not lie on each of them."""
        same = sighting(device, mark)
        disks = [x for x, found in self.marked.items() if any(sighting(x, each) == same for each in found)]
        return [resource for disk in (device, *disks) for resource in disk.resources]

    def _is_guest_disk(self, device: Device) -> bool:
        """True if QEMU opens the device or a disk around it. A volume of the group stands on the device instead."""
        opened = self.asker.guest_disk
        if opened is None:
            return False
        paths: set[DevNum] = {each.dev for medium in self.media if device in medium for each in medium}
        return opened.dev in paths or paths.isdisjoint(opened.below)


def _is_same_host(host: str, member: str) -> bool:
    """A cluster manager may know a host with or without its domain. Two different domains are two hosts."""
    return host == member or host.partition(".")[0] == member or host == member.partition(".")[0]
