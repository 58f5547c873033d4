# SPDX-License-Identifier: GPL-2.0-or-later
"""Rewords refusals that concern LVM in LVM's terms, with the command that helps."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace

from enforcer.daemon.requests.request import Request
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Device, ResourceId, UseKind
from enforcer.model.disks.volumes import has_volume_extents, is_change, is_volume, volume_name
from enforcer.model.intent import Verdict
from enforcer.model.lease import Handover, Lease, Liveness
from enforcer.storage.lvm.commands import is_command
from enforcer.util.escape import for_terminal

ReasonAndRemedy = tuple[str, str]  # reason, remedy
_POOL_PART = re.compile(r"_t(meta|data)$")
_NOT_DONE = {"lvremove": "removed", "vgremove": "removed", "lvreduce": "reduced", "pvmove": "moved"}
_KINDS = {"snapshot": "a snapshot", "raid": "RAID", "mirror": "a mirror", "cache": "a cache", "writecache": "a cache"}


def all_blockers_live(refusal: Verdict) -> bool:
    """Return True if leases block, and all their holders live.

    Otherwise the refusal says how to fence.
    """
    return bool(refusal.blocking) and all(held.liveness is Liveness.LIVE for held in refusal.blocking)


def reword_use_refusal(request: Request, refusal: Verdict) -> Verdict:
    """Reword the refusal of a use, if a volume is wanted or blocks it."""
    device = request.resolved.device
    if device is None or not all_blockers_live(refusal) or is_pool(_longest_lasting(refusal).resource.lun):
        return refusal
    lease, texts = _longest_lasting(refusal), None
    if has_volume_extents(device):
        texts = _describe_volume(request, device, lease)
        if texts and texts[1] and not volume_name(device) and _needs_names(lease):
            # Such as LUKS on a volume: LVM's commands do not know its name.
            texts = texts[0], _who_command_for_lease(lease)
    elif is_volume(lease.resource) and not any(map(is_volume, device.resources)):
        verb = "taken as a whole" if request.kind is UseKind.DM_LOAD else "written"
        texts = (
            f"{device.name} holds volumes in use on {lease.holder.node}; not {verb}",
            _who_command_for_group(_volume_label(lease)),
        )
    elif lease.handover is not None:
        texts = _describe_handover(device.name, lease.holder.node, lease.handover)
    return refusal if texts is None else replace(refusal, reason=texts[0], remedy=texts[1] or refusal.remedy)


def reword_change_refusal(refusal: Verdict, group: str, command: str, named: Mapping[ResourceId, str]) -> Verdict:
    """Reword the refusal of an LVM command. ``named``: the volumes that it removes or rebuilds."""
    if not all_blockers_live(refusal):
        return refusal
    lease = _longest_lasting(refusal)
    node, volume = lease.holder.node, next((name for r, name in named.items() if r.overlaps(lease.resource)), "")
    if is_change(lease.resource):
        texts = (
            f"{group} is {_describe_change(lease)}; not changed here",
            f"try again when that has ended; {_who_command_for_group(group)}",
        )
    elif is_volume(lease.resource):
        not_done = _NOT_DONE.get(command, "changed")
        message = f"{group}/{volume} is in use on {node} since {lease.since}; not {not_done}"
        texts = message, f"run {command} on {node}, or end that use first"
    else:
        texts = _describe_whole_disk(group, lease)
    return replace(refusal, reason=texts[0], remedy=texts[1])


def reword_restore_refusal(refusal: Verdict, device: Device, local_node: str) -> Verdict:
    """Reword the refusal of a QEMU that may load a saved state of its guest."""
    lease = _longest_lasting(refusal)
    if lease.handover is not None:
        return refusal
    node, name = lease.holder.node, volume_name(device) or lease.resource
    reason = f"{refusal.reason}; this QEMU may restore a saved state, and nothing shows a migration from {node}"
    by_hand = f"enforcer handover {name} --to {local_node}"
    return replace(
        refusal, reason=reason, remedy=f"leave the guest on {node}; only for a live migration, there: {by_hand}"
    )


def _describe_volume(request: Request, device: Device, lease: Lease) -> ReasonAndRemedy | None:
    name, node = volume_name(device) or device.name, lease.holder.node
    if is_change(lease.resource):
        return f"{name} is {_describe_change(lease)}", "try again when that has ended"
    if not is_volume(lease.resource):
        return _describe_whole_disk(name.partition("/")[0], lease)
    if not any(lease.resource.overlaps(own) for own in device.resources):
        if "/pvmove" in name:
            return f"{_volume_label(lease)} is in use on {node} since {lease.since}; not moved", f"run pvmove on {node}"
        if "/pvmove" in _volume_label(lease):
            return f"{name} is being moved on {node} (pvmove)", f"when that has ended: lvchange --refresh {name}"
        message = f"{name} lies where {node} uses {_volume_label(lease)}, which its group has lost"
        return message, f"vgcfgrestore --file FILE {name.partition('/')[0]}, or end that use"
    if _POOL_PART.search(name):
        pool = _POOL_PART.sub("", name)
        return f"{pool} is active on {node}; a thin pool is for one node at a time", f"on {node}: lvchange -an {pool}"
    if kind := _KINDS.get(lease.facts.get("fstype", "").partition("-")[0]):
        return f"{name} is active on {node}; a volume with {kind} is for one node at a time", _who_command_for_group(
            name
        )
    if lease.handover is not None:
        return _describe_handover(name, node, lease.handover)
    return None if request.decision.message else (f"{name} is in use on {node} since {lease.since}", "")


def _describe_handover(name: str, node: str, handover: Handover) -> ReasonAndRemedy:
    message = f"{name} is in use on {node}, and is being handed over to {for_terminal(handover.node)}"
    return f"{message}; only the guest that moves may write", "try again after the migration"


def _describe_whole_disk(group: str, lease: Lease) -> ReasonAndRemedy:
    node = lease.holder.node
    if lease.facts.get("kind", UseKind.DM_LOAD) != UseKind.DM_LOAD and not is_command(lease.facts.get("comm", "")):
        return f"a disk of {group} is in use on {node} as a whole since {lease.since}", _who_command_for_lease(lease)
    again = f"on {node}, after its upgrade: vgchange -an {group}; vgchange -ay {group}"
    return (
        f"{group} is used by one node at a time, as during an upgrade: {node} has its disks whole since {lease.since}",
        _who_command_for_lease(lease) if " " in group else again,  # a group that cannot be read has no name
    )


def _longest_lasting(refusal: Verdict) -> Lease:
    """Return the blocking lease that will last longest. A member is preferred to its pool."""
    leases = (held.lease for held in refusal.blocking)
    return min(leases, key=lambda lease: (is_change(lease.resource), is_pool(lease.resource.lun)))


def _describe_change(lease: Lease) -> str:
    return f"being changed on {lease.holder.node} ({for_terminal(lease.facts.get('comm', 'lvm'))}) since {lease.since}"


def _volume_label(lease: Lease) -> str:
    return for_terminal(lease.facts.get("volume", "")) or "a volume"


def _needs_names(lease: Lease) -> bool:
    """Return True if the remedy for this lease is a command with the name of a group or a volume."""
    return not is_change(lease.resource) and lease.handover is None


def _who_command_for_lease(lease: Lease) -> str:
    return f"enforcer who {lease.resource}"


def _who_command_for_group(name: str) -> str:
    return "enforcer who" if " " in name else f"enforcer who vg:{name.partition('/')[0]}"
