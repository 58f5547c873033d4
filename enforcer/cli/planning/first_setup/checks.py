# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds all that a node's first policy would break. It changes nothing."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from shlex import quote
from typing import TYPE_CHECKING

from enforcer.boot.fstab.check import needs_lease
from enforcer.cli.planning import boot_check
from enforcer.cli.planning.first_setup import double_uses, pacemaker
from enforcer.cli.planning.first_setup.other_nodes import OtherNodes
from enforcer.cli.planning.first_setup.policy_file import if_shared, is_exempt
from enforcer.cli.planning.first_setup.stop import Stop
from enforcer.cli.planning.sharing import has_rule
from enforcer.cli.planning.this_node import ThisNode
from enforcer.cli.planning.written_by_all import WrittenByAll
from enforcer.linux.distribution import text_of
from enforcer.model.disks.resource import LOOK_LOCAL, Device
from enforcer.policy.lun_masks import LunMasks
from enforcer.policy.rules import MultiAttached, Policy

if TYPE_CHECKING:
    from enforcer.settings import Settings

_HA_RESOURCE = re.compile(r"^(?:vm|ct):", re.MULTILINE)


def stops(
    policy: Policy, node: ThisNode, chosen: Settings, others: OtherNodes, by_design: Iterable[WrittenByAll]
) -> list[Stop]:
    """``by_design``: the disks that all nodes write, or may."""
    moving = dict.fromkeys(pacemaker.moving_luns(node), frozenset({"another node"}))
    node = replace(node, seen=moving | {**(node.seen or {})})
    has_takeover = bool(own_takeover(chosen))
    return [
        *(stop for each in by_design for stop in _written_by_all(policy, chosen, each)),
        *pacemaker.stops(policy, node, chosen, has_takeover=has_takeover),
        *([] if has_takeover else _proxmox(node)),
        *_below_drbd(policy, node),
        *_next_boot(policy, node),
        *_boot_after_a_join(policy, node),
        *double_uses.stops(policy, node, others),
    ]


def own_takeover(chosen: Settings) -> str:
    """Say what frees a dead node's leases without Pacemaker or an administrator. Empty if nothing does."""
    from enforcer.settings import StoreKind

    if chosen.lost.reservation:
        return "when another node needs them and takes their reservation, if [lost] names their LUNs"
    if chosen.fencing.on_demand and chosen.fencing.nodes:
        return "when another node needs them, and its fence agent has switched it off"
    if chosen.store.kind is StoreKind.ETCD and (chosen.lost.cut_s or chosen.lost.watchdog):
        return "when its session has ended, if it could promise to fence itself"
    return ""


def _written_by_all(policy: Policy, chosen: Settings, disk: WrittenByAll) -> Iterator[Stop]:
    device = disk.device
    if is_exempt(policy, device):
        masks = LunMasks(chosen.lost.reservation)
        for lun in {each.lun for each in device.resources if each.path and disk.proof}:
            if masks.fit(lun):
                said = f"{disk.sentence}, and a reservation of {lun} would shut all others out"
                yield Stop(said, "reserve only LUNs that one node uses at a time")
    elif if_shared(policy, device).audit:
        return  # promote looks again
    elif disk.proof:
        yield Stop(f"{disk.sentence}, and the policy guards it", 'give it a rule with mode = "off" before the others')
    elif not has_rule(policy, device):
        remedy = f"if they do, add --exempt {quote(device.path)}; if not, give it a rule in mode enforce"
        yield Stop(disk.sentence, f"{remedy} (docs/policy.md)")


def _proxmox(node: ThisNode) -> Iterator[Stop]:
    if _HA_RESOURCE.search(text_of(node.root / "etc/pve/ha/resources.cfg")):
        said = "the HA of Proxmox VE has guests, and could not start those of a dead host: its fencing frees no lease"
        yield Stop(said, 'set up a takeover first (docs/takeover.md, "With Proxmox VE")')


def _is_left_to_default(policy: Policy, node: ThisNode, device: Device) -> bool:
    guarding = boot_check.guarding(policy, node, device)
    return guarding.guarded and not guarding.audit and guarding.default == "multi_attached"


def _below_drbd(policy: Policy, node: ThisNode) -> Iterator[Stop]:
    below = {dev for each in node.devices if each.name.startswith("drbd") for dev in each.below[:1]}
    for device in (each for each in node.devices if each.dev in below and _is_left_to_default(policy, node, each)):
        said = f"{device.name} lies below DRBD, and other nodes see its disk, so drbdadm up would be refused"
        yield Stop(said, f"add --exempt {quote(device.path)}")


def _next_boot(policy: Policy, node: ThisNode) -> Iterator[Stop]:
    """A line on a disk with a rule only gets a note, because the site has written that rule."""
    for use in boot_check.uses(node, lambda x, line: needs_lease(policy, boot_check.guarding(policy, node, x), line)):
        if use.is_needed and _is_left_to_default(policy, node, use.device):
            yield Stop(use.finding().message, use.remedy)


def _boot_after_a_join(policy: Policy, node: ThisNode) -> Iterator[Stop]:
    """A LUN needs a lease once a later node sees it, and that node cannot check this one's boot.

    A kept default that refuses is the site's choice, and only gets a note.
    """
    if policy.defaults.multi_attached is not MultiAttached.LEASE:
        return
    system = {resource.lun for device in node.devices if device.system for resource in device.resources}
    remote = {resource.lun for x in node.devices if x.all_transports - LOOK_LOCAL for resource in x.resources}
    later = replace(node, seen=dict.fromkeys(remote - system - {*(node.seen or ())}, frozenset({"another node"})))
    for use in boot_check.uses(later, lambda x, _: _is_left_to_default(policy, later, x)):
        if use.is_needed and use.line.fstype != "swap":  # active swap is the system's
            said = f"{use.fault}, which fails once a node joins that sees {use.device.name}"
            yield Stop(
                said, f"if no other node uses it, add --exempt {quote(use.device.path)}; if one does: {use.remedy}"
            )
