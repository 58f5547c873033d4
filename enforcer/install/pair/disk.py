# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks of the disk that holds a pair's leases. They only read, and each raises EnforcerError with a remedy."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from pathlib import Path
from shlex import quote

from enforcer.install.pair import links as pair_links
from enforcer.model.disks.resource import Device
from enforcer.model.lease import Lease, NodeRecord
from enforcer.policy.lun_masks import LunMasks
from enforcer.stores.sanlock import records
from enforcer.stores.sanlock.area import DeltaLease, RecordArea
from enforcer.util.errors import EnforcerError, UsageError
from enforcer.util.manual import manual_page

FIRST_HOST = 1


def check_place(disk: Device, devices: Sequence[Device], masks: Sequence[str]) -> None:
    """Check that the disk is free for the leases, and that each mask names other LUNs of this node."""
    if disk.system or disk.problem:
        raise UsageError(f"{disk.name} cannot be used: {disk.system or disk.problem}", hint="name a small shared disk")
    if above := next((each for each in devices if disk.dev in each.below and each.carrier), None):
        hint = f"name the map, /dev/{above.name}"
        raise UsageError(f"{disk.name} is only one path of a multipath map", hint=hint)
    for mask in masks:
        named = LunMasks([mask]).luns_among(devices)
        if not named:
            hint = "attach the LUN first, and give its WWN as lsblk -o NAME,WWN shows it"
            raise UsageError(f"--reserve {mask} names no LUN of this node", hint=hint)
        if own := sorted(named & {resource.lun for resource in (*disk.resources, *disk.former)}):
            what = f"--reserve {mask} also names {own[0]}, but both nodes must write their leases there"
            raise UsageError(what, hint="name only the LUNs with data, and keep the leases on a LUN of their own")


def persistent_name(typed: str, disk: Device, root: Path = Path("/")) -> str:
    """Find a name that means the same disk after a reboot, and never one of its paths. With a WWN, no copy has it."""
    if own := pair_links.wwn_link(f"/dev/{disk.name}", root):
        return own
    links = pair_links.names(f"/dev/{disk.name}", root)
    of_map = [name for name in links if name.startswith("dm-uuid-")]
    if of_map and not typed.startswith(("/dev/mapper/", "/dev/disk/by-id/dm-")):
        return f"/dev/disk/by-id/{of_map[0]}"
    if typed.startswith(("/dev/disk/", "/dev/mapper/")):
        return typed
    if not links:
        hint = "give the disk a WWN or a serial number, or name a link of it below /dev/disk"
        raise UsageError(f"{typed} may be another disk after a reboot, and has no link in /dev/disk/by-id", hint=hint)
    return f"/dev/disk/by-id/{links[0]}"


def is_blank(area: RecordArea, node: str, host_id: int, *, joined_before: bool) -> bool:
    """Return True if this node has to make the area, False if it can join it.

    ``joined_before`` means that its settings name the area already.

    Only one host id makes it. Otherwise two nodes could do so at once, or on two disks that they take for one.
    """
    what, ours = area.format_blocker()
    if ours:
        _check_free(area, node, host_id, joined_before)
    elif what:
        raise EnforcerError(f"{area.device} {what}", hint="name a blank shared disk of at least 68 MiB")
    elif host_id != FIRST_HOST:
        hint = f"run this with --host-id {FIRST_HOST} on the other node first; if you have, this is not the same disk"
        raise EnforcerError(f"{area.device} is still blank", hint=hint)
    elif joined_before:
        page = manual_page("sanlock", "Damaged records")
        hint = f"if it is the right disk, see {page}: the other node may still hold leases"
        raise EnforcerError(f"{area.device} is blank, but this node was set up with it before", hint=hint)
    return not ours


def read_nodes_and_leases(area: RecordArea) -> tuple[list[NodeRecord], tuple[Lease, ...]]:
    """Read the nodes and the leases of an area that is not blank. A node is live until it leaves the lock space."""
    image = area.read()
    found = records.load(image.body)
    joined = {number for number, delta in image.deltas.items() if delta.timestamp}
    return [NodeRecord(x.holder, x.policy, x.luns, x.host_id in joined) for x in found.nodes.values()], found.leases


def check_writable(device: str) -> None:
    """Open the disk for writing, which a running gate may refuse. Nothing is written."""
    try:
        os.close(os.open(device, os.O_RDWR | os.O_EXCL | os.O_CLOEXEC))
    except OSError as error:
        hint = "end what uses it; if enforcer explain last shows a refusal, exempt this disk in the policy"
        raise EnforcerError(f"{device} cannot be written: {error.strerror}", hint=hint) from None


def _check_free(area: RecordArea, node: str, host_id: int, joined_before: bool) -> None:
    image = area.read()
    joined = {number for number, delta in image.deltas.items() if delta.timestamp}
    entries = records.load(image.body).nodes
    free = min(image.deltas.keys() - joined - {entry.host_id for entry in entries.values()}, default="another")
    user = next((name for name, entry in entries.items() if entry.host_id == host_id), "")
    is_taken = host_id in joined and not joined_before and (user or _is_renewing(area, host_id, image.deltas[host_id]))
    if is_taken or user not in ("", node):
        hint = f"use --host-id {free}"
        if user:
            hint += (
                f"; if this machine replaces that one, first run on another node: enforcer node retire {quote(user)}"
            )
        raise EnforcerError(f"host id {host_id} belongs to {'another node' if user in ('', node) else user}", hint=hint)
    if node in entries and entries[node].host_id != host_id:
        hint = f"set [node] name to a name of its own; if that node is gone for good, enforcer node retire {node}"
        raise EnforcerError(f"a node with the name {node} is host id {entries[node].host_id} already", hint=hint)


def _is_renewing(area: RecordArea, host_id: int, before: DeltaLease) -> bool:
    """Return True if a host id is being renewed, as by a joining node and not by a retired one.

    Before sanlock takes a host id, it watches much longer.
    """
    end_s = time.monotonic() + 3 * before.io_timeout_s + 1
    while area.deltas()[host_id] == before:
        if time.monotonic() > end_s:
            return False
        time.sleep(0.25)
    return True
