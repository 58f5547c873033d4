# SPDX-License-Identifier: GPL-2.0-or-later
"""Turns the policy into rules of the hold, so that it covers disks that the daemon has not seen yet."""

from __future__ import annotations

import re
from collections.abc import Iterator

from enforcer.boot.hold.hold_list import HoldVerdict
from enforcer.policy.checks import spellings
from enforcer.policy.match import ON_A_DEVICE, any_mask_matches
from enforcer.policy.rules import RULE_USES, Policy, Rule, RuleMode

_IDS = {"wwn-0x": "naa.", "eui-": "eui.", "nvme-uuid.": "uuid.", "virtio-": "virtio.", "wwn-*": "naa.*"}
_NAME = re.compile(r"([0-9A-Za-z._*?\[\]!-]*?)(?:(?:-part|/p)([0-9*?]+))?")


def rules_of(policy: Policy) -> list[str]:
    """Translate the rules of the policy, in their order.

    A rule that does not enforce frees a disk only if no later rule can count.
    """
    found: list[str] = []
    for rule in policy.rules:
        if rule.mode is RuleMode.ENFORCE:
            found += (f"{HoldVerdict.HOLD}:{each}" for each in _patterns(rule))
        elif rule.decides_all:
            found += (f"{HoldVerdict.FREE}:{each}" for each in _patterns(rule))
    return found


def _patterns(rule: Rule) -> Iterator[str]:
    match = rule.match
    is_about_disks = match.needs_device or not match.fstype or any_mask_matches(match.fstype, ON_A_DEVICE)
    if match.source or rule.on.isdisjoint(RULE_USES) or not is_about_disks:
        return
    for disk in filter(None, map(_disk_pattern, spellings.expand_masks(match.device)[0] if match.device else ["*"])):
        yield from (f"{disk}/{transport}" for transport in match.transport or ["*"])


def _disk_pattern(mask: str) -> str:
    """Translate a mask for the name of a LUN. Sysfs has no equivalent of the others."""
    if mask == "*":
        return "*/*"
    for ours, kernels in _IDS.items():
        if mask.startswith(ours) and (found := _NAME.fullmatch(mask.removeprefix(ours))):
            return f"{kernels}{found[1]}/{found[2] or '*'}"
    return ""
