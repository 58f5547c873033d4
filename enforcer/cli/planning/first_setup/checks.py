# SPDX-License-Identifier: GPL-2.0-or-later
"""Find everything that a node's first policy would break, without changing anything."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from shlex import quote
from typing import TYPE_CHECKING

from enforcer.boot.fstab.check import needs_lease
from enforcer.cli.planning import boot_check
from enforcer.cli.planning.first_setup import double_uses, pacemaker
from enforcer.cli.planning.first_setup.other_nodes import PeerRecords
from enforcer.cli.planning.first_setup.policy_file import guarding_if_shared, is_exempt
from enforcer.cli.planning.first_setup.setup_blocker import SetupBlocker
from enforcer.cli.planning.sharing import has_rule
from enforcer.cli.planning.this_node import NodeSnapshot
from enforcer.cli.planning.written_by_all import MultiWriterDisk
from enforcer.linux.distribution import read_text_or_empty
from enforcer.model.disks.resource import LOCAL_TRANSPORTS, Device
from enforcer.policy.lun_masks import LunMasks
from enforcer.policy.rules import MultiAttached, Policy
from enforcer.util.manual import manual_page

if TYPE_CHECKING:
    from enforcer.settings import Settings

_HA_RESOURCE = re.compile(r"^(?:vm|ct):", re.MULTILINE)


def find_blockers(
    policy: Policy, node: NodeSnapshot, config: Settings, others: PeerRecords, by_design: Iterable[MultiWriterDisk]
) -> list[SetupBlocker]:
    """List what enforcing this policy would break.

    ``by_design`` has the disks that all nodes write, or may write.
    """
    moving = dict.fromkeys(pacemaker.managed_luns(node), frozenset({"another node"}))
    node = replace(node, seen=moving | {**(node.seen or {})})
    has_takeover = bool(describe_own_takeover(config))
    return [
        *(stop for each in by_design for stop in _check_written_by_all(policy, config, each)),
        *pacemaker.find_blockers(policy, node, config, has_takeover=has_takeover),
        *([] if has_takeover else _check_proxmox(node)),
        *_check_below_drbd(policy, node),
        *_check_next_boot(policy, node),
        *_check_boot_after_join(policy, node),
        *double_uses.find_blockers(policy, node, others),
    ]


def describe_own_takeover(config: Settings) -> str:
    """Describe what frees a dead node's leases without Pacemaker or an administrator.

    The result is empty if nothing does.
    """
    from enforcer.settings import StoreKind

    if config.lost.reservation:
        return "when another node needs them and takes their reservation, if [lost] names their LUNs"
    if config.fencing.on_demand and config.fencing.nodes:
        return "when another node needs them, and its fence agent has switched it off"
    if config.store.kind is StoreKind.ETCD and (config.lost.cut_s or config.lost.watchdog):
        return "when its session has ended, if it could promise to fence itself"
    return ""


def _check_written_by_all(policy: Policy, config: Settings, disk: MultiWriterDisk) -> Iterator[SetupBlocker]:
    device = disk.device
    if is_exempt(policy, device):
        masks = LunMasks(config.lost.reservation)
        for lun in {each.lun for each in device.resources if each.path and disk.proof}:
            if masks.matches(lun):
                message = f"{disk.sentence}, and a reservation of {lun} would shut all others out"
                yield SetupBlocker(message, "reserve only LUNs that one node uses at a time")
    elif guarding_if_shared(policy, device).audit:
        return  # promote checks again
    elif disk.proof:
        yield SetupBlocker(
            f"{disk.sentence}, and the policy guards it", 'give it a rule with mode = "off" before the others'
        )
    elif not has_rule(policy, device):
        remedy = f"if they do, add --exempt {quote(device.path)}; if not, give it a rule in mode enforce"
        yield SetupBlocker(disk.sentence, f"{remedy} ({manual_page('policy')})")


def _check_proxmox(node: NodeSnapshot) -> Iterator[SetupBlocker]:
    if _HA_RESOURCE.search(read_text_or_empty(node.root / "etc/pve/ha/resources.cfg")):
        message = (
            "the HA of Proxmox VE has guests, and could not start those of a dead host: its fencing frees no lease"
        )
        yield SetupBlocker(message, f"set up a takeover first ({manual_page('takeover', 'With Proxmox VE')})")


def _is_left_to_default(policy: Policy, node: NodeSnapshot, device: Device) -> bool:
    guarding = boot_check.guarding(policy, node, device)
    return guarding.guarded and not guarding.audit and guarding.default == "multi_attached"


def _check_below_drbd(policy: Policy, node: NodeSnapshot) -> Iterator[SetupBlocker]:
    below = {dev for each in node.devices if each.name.startswith("drbd") for dev in each.below[:1]}
    for device in (each for each in node.devices if each.dev in below and _is_left_to_default(policy, node, each)):
        message = f"{device.name} lies below DRBD, and other nodes see its disk, so drbdadm up would be refused"
        yield SetupBlocker(message, f"add --exempt {quote(device.path)}")


def _check_next_boot(policy: Policy, node: NodeSnapshot) -> Iterator[SetupBlocker]:
    """Yield a blocker for each use that the next boot needs and the default would refuse.

    A line on a disk with a rule only gets a note, because the site has written that rule.
    """
    for use in boot_check.list_early_uses(
        node, lambda x, line: needs_lease(policy, boot_check.guarding(policy, node, x), line)
    ):
        if use.is_needed and _is_left_to_default(policy, node, use.device):
            yield SetupBlocker(use.finding().message, use.remedy)


def _check_boot_after_join(policy: Policy, node: NodeSnapshot) -> Iterator[SetupBlocker]:
    """Yield a blocker for each use at boot that would fail once another node joins.

    A LUN needs a lease once a later node sees it, and that node cannot check this one's boot.

    A kept default that refuses is the site's choice, and only gets a note.
    """
    if policy.defaults.multi_attached is not MultiAttached.LEASE:
        return
    system = {resource.lun for device in node.devices if device.system for resource in device.resources}
    remote = {resource.lun for x in node.devices if x.all_transports - LOCAL_TRANSPORTS for resource in x.resources}
    later = replace(node, seen=dict.fromkeys(remote - system - {*(node.seen or ())}, frozenset({"another node"})))
    for use in boot_check.list_early_uses(later, lambda x, _: _is_left_to_default(policy, later, x)):
        if use.is_needed and use.line.fstype != "swap":  # active swap is the system's
            message = f"{use.fault}, which fails once a node joins that sees {use.device.name}"
            yield SetupBlocker(
                message, f"if no other node uses it, add --exempt {quote(use.device.path)}; if one does: {use.remedy}"
            )
