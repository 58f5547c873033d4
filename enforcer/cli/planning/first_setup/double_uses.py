# SPDX-License-Identifier: GPL-2.0-or-later
"""Find what runs here on a disk that another node uses, and the commands that stop it if idle."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import TYPE_CHECKING

from enforcer.cli.planning import boot_check
from enforcer.cli.planning.first_setup.other_nodes import PeerRecords
from enforcer.cli.planning.first_setup.setup_blocker import SetupBlocker
from enforcer.cli.planning.this_node import NodeSnapshot
from enforcer.linux.distribution import read_text_or_empty
from enforcer.model.disks.resource import Device, DevNum, Mode
from enforcer.model.disks.volumes import volume_name
from enforcer.policy.rules import Policy
from enforcer.util.errors import EnforcerError
from enforcer.util.manual import manual_page

if TYPE_CHECKING:
    from enforcer.storage.usage.scan import Usage

_CLUSTER_TYPES = frozenset({"gfs2", "ocfs2"})
_MD_IDLE_STATES = ("clean", "read-auto", "readonly", "inactive")  # its stop writes no superblock (__md_stop_writes)
_MANUAL_REMEDY = (
    f"end one of the two uses ({manual_page('runbook', 'An outdated stack')}); "
    "if all nodes write it by design, add --exempt"
)


def find_blockers(policy: Policy, node: NodeSnapshot, others: PeerRecords) -> Iterator[SetupBlocker]:
    """Yield a blocker for each mount, writer or stack that the gate would refuse."""
    from enforcer.storage.usage import scan

    theirs = [*others.uses()]
    luns = {resource.lun for _, resource, _ in theirs}
    near = [each for each in node.devices if any(resource.lun in luns for resource in each.resources)]
    used = scan.scan(node.root) if near else {}
    reported = set[DevNum]()
    for device in sorted(near, key=lambda each: len(each.below)):
        guarding = boot_check.guarding(policy, node, device)
        if device.dev in reported or not guarding.guarded or guarding.audit:
            continue
        use = used.get(device.dev)
        mode = _mode(use) if use and _is_use(use) else None
        rivals = {
            name
            for name, resource, their_mode in theirs
            if any(map(resource.overlaps, device.resources))
            and mode is not Mode.CW
            and not (mode is their_mode is Mode.PR)
        }
        stack = _stack_name(node, device) if rivals else ""
        if rivals and (mode or stack):
            above = [each for each in node.devices if each == device or device.dev in each.below]
            reported.update(each.dev for each in above)
            message = f"{device.name} is {use.describe()}" if use and mode else f"{stack} runs"
            yield SetupBlocker(
                f"{message} here, and {min(rivals)} uses the same disk",
                _MANUAL_REMEDY,
                _idle_stop_commands(node, above, used),
            )


def _is_use(use: Usage) -> bool:
    """Return True for a mount, swap or writer. Merely carrying another device is no use."""
    return bool(use.mounted_at or use.swap or use.writers)


def _mode(use: Usage) -> Mode:
    return Mode.CW if use.fstypes & _CLUSTER_TYPES else Mode.PR if use.read_only and not use.writers else Mode.EX


def _stack_name(node: NodeSnapshot, device: Device) -> str:
    """Name the array or map that a device is, if that keeps metadata in memory."""
    from enforcer.storage.disk_access import DiskAccess
    from enforcer.storage.usage.running_stacks import find_stacked_driver

    try:
        return str(find_stacked_driver(DiskAccess(root=node.root), device) or "")
    except (OSError, EnforcerError):
        return ""  # the daemon checks again, and calls the stack outdated


def _has_opener(node: NodeSnapshot, device: Device) -> bool:
    """Return True if something besides the maps above it has a map open.

    The scan misses exports, readers and lazy umounts.
    """
    from enforcer.storage import dmtable, sysfs
    from enforcer.storage.disk_access import DiskAccess

    try:
        holders = sysfs.children(node.root / f"sys/dev/block/{device.dev}/holders")
        return dmtable.open_count(DiskAccess(root=node.root), device.dev) > len(holders)
    except (OSError, EnforcerError):
        return True


def _idle_stop_commands(
    node: NodeSnapshot, stack: Collection[Device], used: Mapping[DevNum, Usage]
) -> tuple[tuple[str, ...], ...]:
    """List the commands that stop a stack without writing to its disks.

    The list is empty if the stack is in use, or if there are no such commands.
    """
    from enforcer.model.disks.volumes import map_name
    from enforcer.storage.lvm.tables import is_internal

    volumes = {each.dev: each for each in node.devices if volume_name(each)}
    within = {dev for each in stack for dev in (each.dev, *each.below) if dev in volumes}
    # A pool commits its metadata when it stops, so it is led away from its disks first.
    lowest = sorted(map_name(volumes[dev]) for dev in within if volumes.keys().isdisjoint(volumes[dev].below))
    commands = [("dmsetup", "wipe_table", "--noflush", "--nolockfs", *lowest)] if lowest else []
    for device in sorted(stack, key=lambda each: -len(each.below)):
        if device.dev in used and _is_use(used[device.dev]):
            return ()
        if name := volume_name(device):
            if _has_opener(node, device):
                return ()
            if not is_internal(device) or map_name(device).endswith(("-tpool", "-vpool")):
                commands.append(("lvchange", "-y", "-an", name))
        elif read_text_or_empty(node.root / f"sys/dev/block/{device.dev}/md/array_state").strip() in _MD_IDLE_STATES:
            commands.append(("mdadm", "--stop", device.path))
        elif not (node.root / f"sys/dev/block/{device.dev}/partition").exists():
            return ()
    return tuple(dict.fromkeys(commands))
