# SPDX-License-Identifier: GPL-2.0-or-later
"""Find the rule that acts before a mount, even of an absent device, or before an umount."""

from __future__ import annotations

from dataclasses import replace

from enforcer.model.disks.resource import Device, DevNum, UseKind
from enforcer.model.intent import Intent
from enforcer.policy.checks.spellings import implied_names
from enforcer.policy.match import MatchResult, candidate_rules, match_device, match_rule, rules_for_device
from enforcer.policy.rules import Policy, Rule

ABSENT_DEV = DevNum(0, 0)


def find_prepare_rule(policy: Policy, intent: Intent) -> Rule | None:
    """Return the rule whose steps run before this mount: the first that matches, if it has any.

    A mount through fsconfig(2) has no mount point yet. A condition on that holds then.
    """
    for rule in policy.index.preparing.values():
        if match_rule(rule, intent) is not MatchResult.NO:
            return None if _decided_before(policy, intent, rule) else rule
    return None


def _decided_before(policy: Policy, intent: Intent, rule: Rule) -> bool:
    for earlier in candidate_rules(policy, intent):
        if earlier.id == rule.id:
            return False
        if match_rule(earlier, intent) is MatchResult.YES:
            return True
    return False


def must_see_mounts(policy: Policy, device: Device) -> bool:
    """Return True if a rule may have steps for the device's mounts, or may match on their targets.

    A rule about sources never means a device.
    """
    by_target = (rule for rule in rules_for_device(policy, device) if rule.match.target)
    return any(
        match_device(rule, device) is not MatchResult.NO for rule in (*policy.index.preparing.values(), *by_target)
    )


def find_umount_rule(policy: Policy, intent: Intent) -> Rule | None:
    """Return the first rule that matches this umount. Its device, type and mount point are known."""
    asked = replace(intent, kind=UseKind.MOUNT)  # the conditions mean the same
    for rule in policy.index.umounts:
        if match_rule(replace(rule, on=frozenset({UseKind.MOUNT})), asked) is MatchResult.YES:
            return rule
    return None


def with_device_from_path(intent: Intent) -> Intent:
    """Return the mount with the device that its source path names, which may be absent."""
    if intent.device is not None or not intent.source.startswith("/dev/"):
        return intent
    names = list(implied_names(intent.source))
    for name in tuple(names):
        if name.startswith("lv:"):
            group, volume = (part.replace("-", "--") for part in name.removeprefix("lv:").split("/", 1))
            names += [f"/dev/{name.removeprefix('lv:')}", f"/dev/mapper/{group}-{volume}"]
    device = Device(
        ABSENT_DEV, intent.source.removeprefix("/dev/"), (), tuple(dict.fromkeys(names)), problem="not there"
    )
    return replace(intent, device=device)
