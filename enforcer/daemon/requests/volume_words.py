# SPDX-License-Identifier: GPL-2.0-or-later
"""Refusals that concern LVM, in the words of LVM, and with the command that helps."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace

from enforcer.daemon.requests.request import Request
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Device, ResourceId, UseKind
from enforcer.model.disks.volumes import is_change, is_volume, lies_on_volumes, volume_name
from enforcer.model.intent import Verdict
from enforcer.model.lease import Handover, Lease, Liveness
from enforcer.storage.lvm.commands import is_command
from enforcer.util.escape import for_terminal

Words = tuple[str, str]  # reason, remedy
_POOL_PART = re.compile(r"_t(meta|data)$")
_NOT_DONE = {"lvremove": "removed", "vgremove": "removed", "lvreduce": "reduced", "pvmove": "moved"}
_KINDS = {"snapshot": "a snapshot", "raid": "RAID", "mirror": "a mirror", "cache": "a cache", "writecache": "a cache"}


def all_live(refusal: Verdict) -> bool:
    """True if leases are in the way, and all of their holders live. Otherwise the refusal says how to fence."""
    return bool(refusal.blocking) and all(held.liveness is Liveness.LIVE for held in refusal.blocking)


def reworded(request: Request, refusal: Verdict) -> Verdict:
    """The refusal of a use, if a volume is wanted or in the way."""
    device = request.found.device
    if device is None or not all_live(refusal) or is_pool(_lasting(refusal).resource.lun):
        return refusal
    lease, words = _lasting(refusal), None
    if lies_on_volumes(device):
        words = _of_volume(request, device, lease)
        if words and words[1] and not volume_name(device) and _needs_names(lease):
            words = words[0], _who_has(lease)  # such as LUKS on a volume: LVM's commands do not know its name
    elif is_volume(lease.resource) and not any(map(is_volume, device.resources)):
        verb = "taken as a whole" if request.kind is UseKind.DM_LOAD else "written"
        words = f"{device.name} holds volumes in use on {lease.holder.node}; not {verb}", _who(_name(lease))
    elif lease.handover is not None:
        words = _handed_over(device.name, lease.holder.node, lease.handover)
    return refusal if words is None else replace(refusal, reason=words[0], remedy=words[1] or refusal.remedy)


def of_change(refusal: Verdict, group: str, command: str, named: Mapping[ResourceId, str]) -> Verdict:
    """The refusal of an LVM command. ``named``: the volumes that it removes or rebuilds."""
    if not all_live(refusal):
        return refusal
    lease = _lasting(refusal)
    node, volume = lease.holder.node, next((name for r, name in named.items() if r.meets(lease.resource)), "")
    if is_change(lease.resource):
        words = f"{group} is {_being_changed(lease)}; not changed here", f"try again when that has ended; {_who(group)}"
    elif is_volume(lease.resource):
        not_done = _NOT_DONE.get(command, "changed")
        said = f"{group}/{volume} is in use on {node} since {lease.since}; not {not_done}"
        words = said, f"run {command} on {node}, or end that use first"
    else:
        words = _of_whole_disk(group, lease)
    return replace(refusal, reason=words[0], remedy=words[1])


def of_restore(refusal: Verdict, device: Device, here: str) -> Verdict:
    """The refusal of a QEMU that may load a saved state of its guest."""
    lease = _lasting(refusal)
    if lease.handover is not None:
        return refusal
    node, name = lease.holder.node, volume_name(device) or lease.resource
    reason = f"{refusal.reason}; this QEMU may restore a saved state, and nothing shows a migration from {node}"
    by_hand = f"enforcer handover {name} --to {here}"
    return replace(
        refusal, reason=reason, remedy=f"leave the guest on {node}; only for a live migration, there: {by_hand}"
    )


def _of_volume(request: Request, device: Device, lease: Lease) -> Words | None:
    name, node = volume_name(device) or device.name, lease.holder.node
    if is_change(lease.resource):
        return f"{name} is {_being_changed(lease)}", "try again when that has ended"
    if not is_volume(lease.resource):
        return _of_whole_disk(name.partition("/")[0], lease)
    if not any(lease.resource.meets(own) for own in device.resources):
        if "/pvmove" in name:
            return f"{_name(lease)} is in use on {node} since {lease.since}; not moved", f"run pvmove on {node}"
        if "/pvmove" in _name(lease):
            return f"{name} is being moved on {node} (pvmove)", f"when that has ended: lvchange --refresh {name}"
        said = f"{name} lies where {node} uses {_name(lease)}, which its group has lost"
        return said, f"vgcfgrestore --file FILE {name.partition('/')[0]}, or end that use"
    if _POOL_PART.search(name):
        pool = _POOL_PART.sub("", name)
        return f"{pool} is active on {node}; a thin pool is for one node at a time", f"on {node}: lvchange -an {pool}"
    if kind := _KINDS.get(lease.facts.get("fstype", "").partition("-")[0]):
        return f"{name} is active on {node}; a volume with {kind} is for one node at a time", _who(name)
    if lease.handover is not None:
        return _handed_over(name, node, lease.handover)
    return None if request.decision.message else (f"{name} is in use on {node} since {lease.since}", "")


def _handed_over(name: str, node: str, handover: Handover) -> Words:
    said = f"{name} is in use on {node}, and is being handed over to {for_terminal(handover.node)}"
    return f"{said}; only the guest that moves may write", "try again after the migration"


def _of_whole_disk(group: str, lease: Lease) -> Words:
    node = lease.holder.node
    if lease.facts.get("kind", UseKind.DM_LOAD) != UseKind.DM_LOAD and not is_command(lease.facts.get("comm", "")):
        return f"a disk of {group} is in use on {node} as a whole since {lease.since}", _who_has(lease)
    again = f"on {node}, after its upgrade: vgchange -an {group}; vgchange -ay {group}"
    return (
        f"{group} is used by one node at a time, as during an upgrade: {node} has its disks whole since {lease.since}",
        _who_has(lease) if " " in group else again,  # a group that cannot be read has no name
    )


def _lasting(refusal: Verdict) -> Lease:
    """Of all that is in the way, what will be there longest. A pool says less than its member."""
    leases = (held.lease for held in refusal.blocking)
    return min(leases, key=lambda lease: (is_change(lease.resource), is_pool(lease.resource.lun)))


def _being_changed(lease: Lease) -> str:
    return f"being changed on {lease.holder.node} ({for_terminal(lease.facts.get('comm', 'lvm'))}) since {lease.since}"


def _name(lease: Lease) -> str:
    return for_terminal(lease.facts.get("volume", "")) or "a volume"


def _needs_names(lease: Lease) -> bool:
    """Tell whether the remedy for this lease is a command with the name of a group or a volume."""
    return not is_change(lease.resource) and lease.handover is None


def _who_has(lease: Lease) -> str:
    return f"enforcer who {lease.resource}"


def _who(name: str) -> str:
    return "enforcer who" if " " in name else f"enforcer who vg:{name.partition('/')[0]}"
