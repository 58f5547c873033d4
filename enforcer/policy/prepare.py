# SPDX-License-Identifier: GPL-2.0-or-later
"""Which rule has something done before a mount, also if the device is not there yet; and which before an umount."""

from __future__ import annotations

from dataclasses import replace

from enforcer.model.disks.resource import Device, DevNum, UseKind
from enforcer.model.intent import Intent
from enforcer.policy.checks.spellings import around
from enforcer.policy.match import Answer, match_device, match_rule, rules_about, rules_about_device
from enforcer.policy.rules import Policy, Rule

NOWHERE = DevNum(0, 0)


def preparing(policy: Policy, intent: Intent) -> Rule | None:
    """The rule whose steps come before this mount: the first that matches, if it has any.

    A mount through fsconfig(2) has no mount point yet. A condition on that holds then.
    """
    for rule in policy.index.preparing.values():
        if match_rule(rule, intent) is not Answer.NO:
            return None if _decided_before(policy, intent, rule) else rule
    return None


def _decided_before(policy: Policy, intent: Intent, rule: Rule) -> bool:
    for earlier in rules_about(policy, intent):
        if earlier.id == rule.id:
            return False
        if match_rule(earlier, intent) is Answer.YES:
            return True
    return False


def must_see_mounts(policy: Policy, device: Device) -> bool:
    """True if a rule may have steps for a mount of the device, or may tell its mounts apart by their targets.

    A rule about sources never means a device.
    """
    by_target = (rule for rule in rules_about_device(policy, device) if rule.match.target)
    return any(match_device(rule, device) is not Answer.NO for rule in (*policy.index.preparing.values(), *by_target))


def clearing(policy: Policy, intent: Intent) -> Rule | None:
    """The first rule about this umount. Its device, type and mount point are known."""
    asked = replace(intent, kind=UseKind.MOUNT)  # the conditions mean the same
    for rule in policy.index.umounts:
        if match_rule(replace(rule, on=frozenset({UseKind.MOUNT})), asked) is Answer.YES:
            return rule
    return None


def by_path(intent: Intent) -> Intent:
    """The same mount, with the device that its source names by its path; it may not be there."""
    if intent.device is not None or not intent.source.startswith("/dev/"):
        return intent
    names = list(around(intent.source))
    for name in tuple(names):
        if name.startswith("lv:"):
            group, volume = (part.replace("-", "--") for part in name.removeprefix("lv:").split("/", 1))
            names += [f"/dev/{name.removeprefix('lv:')}", f"/dev/mapper/{group}-{volume}"]
    device = Device(NOWHERE, intent.source.removeprefix("/dev/"), (), tuple(dict.fromkeys(names)), problem="not there")
    return replace(intent, device=device)
