# SPDX-License-Identifier: GPL-2.0-or-later
"""Choose the rules of a survey that the installed policy lacks, for ``policy generate --new``."""

from __future__ import annotations

import glob
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from enforcer.audit.history.readiness import ReadinessCollector
from enforcer.cli.planning.promotion import PromotionPlanner, SkipReason
from enforcer.cli.planning.sharing import LunSharing
from enforcer.model.findings import format_names
from enforcer.policy import parse
from enforcer.policy.checks import spellings
from enforcer.policy.editing import generate
from enforcer.policy.editing.generate import RuleGroup
from enforcer.policy.engine import PolicyFacts, decide_guard
from enforcer.policy.match import any_mask_matches, matchable_names
from enforcer.policy.rules import Implicit, MultiAttached, Policy, RuleMode

_DRAFT = "99-new.toml"


def missing_groups(
    groups: Iterable[RuleGroup], policy: Policy, sharing: LunSharing
) -> tuple[list[RuleGroup], list[str]]:
    """Return the groups that need a rule, and a message for those that lack one but are left out."""
    unnamed = sharing.luns_without_rule(policy)
    local = unnamed & sharing.local if sharing.seen else set()  # before a second node has joined, any may be shared
    wanted = {glob.escape(lun) for lun in unnamed - local}
    found = []
    for group in groups:
        volume_groups = {mask for mask in group.masks if mask.startswith("vg:")}
        luns = group.masks - volume_groups
        if group.mode is RuleMode.OFF:
            found += [] if _is_exempt(group, policy, sharing) else [group]
        elif not luns:
            found += [] if sharing.luns_of_groups(volume_groups) or _is_named(volume_groups, policy) else [group]
        elif luns & wanted:
            # A new rule in mode audit must not take a disk from the rule that has it.
            is_new = luns <= wanted and not _is_named(volume_groups, policy)
            found.append(group if is_new else replace(group, masks=luns & wanted))
    return found, [f"{format_names(sorted(local))}: looks local, and no other node reports it"] if local else []


def keep_enforcing(
    groups: Sequence[RuleGroup], policy: Policy, sharing: LunSharing
) -> tuple[list[RuleGroup], list[str]]:
    """Let a new rule enforce where a default or a rule does, because in mode audit it would open their disks.

    If its promotion would be skipped, a group gets no rule, unless that leases what is refused today and all nodes
    need not write it. Returns the groups, and a sentence for each one that is left out.
    """
    if not groups:
        return [], []
    everywhere = _default_enforces(policy, alone=sharing.node.alone)
    fitted = sharing.devices_by_rule(policy)
    enforced = [x for rule in policy.rules if rule.mode is RuleMode.ENFORCE for x in fitted.get(rule.id, ())]
    luns = {glob.escape(lun) for device in enforced for lun in sharing.luns(device)}
    contents = {file: Path(file).read_bytes() for file in policy.files}
    contents[_DRAFT] = generate.more_rules_text(groups, (rule.id for rule in policy.rules)).encode()
    draft = parse.from_contents(contents)
    promotion = PromotionPlanner(draft, contents, sharing, ReadinessCollector(), complete=True)
    kept, left_out = [], []
    for group, rule in zip(groups, draft.rules[len(policy.rules) :], strict=True):
        if group.mode is RuleMode.OFF or not (everywhere or luns & group.masks):
            kept.append(group)
        elif (against := promotion.skip_reason(rule)) is None:
            kept.append(replace(group, mode=RuleMode.ENFORCE))
        elif against.reason is not SkipReason.WRITTEN_BY_ALL and _is_refused(group, policy, sharing):
            kept.append(replace(group, mode=RuleMode.ENFORCE, warnings=[*group.warnings, against.message]))
        else:
            left_out.append(f"{format_names(sorted(group.masks))}: {against.message}")
    return kept, left_out


def _default_enforces(policy: Policy, *, alone: bool) -> bool:
    shared = policy.defaults.multi_attached in (MultiAttached.REFUSE, MultiAttached.LEASE)
    return (shared and not alone) or policy.defaults.implicit is Implicit.REFUSE


def _is_refused(group: RuleGroup, policy: Policy, sharing: LunSharing) -> bool:
    entries = (
        sharing.guarding(policy, each)
        for each in sharing.devices
        if any_mask_matches(group.masks, matchable_names(each))
    )
    return any(each.guarded and not each.audit for each in entries)


def _is_named(volume_groups: set[str], policy: Policy) -> bool:
    return any(any_mask_matches(spellings.expand_masks(rule.match.device)[0], volume_groups) for rule in policy.rules)


def _is_exempt(group: RuleGroup, policy: Policy, sharing: LunSharing) -> bool:
    """Return True if a rule in mode off covers each device of the group.

    If the group is not attached, such a rule must have the same masks.
    """
    devices = [each for each in sharing.devices if any_mask_matches(group.masks, matchable_names(each))]
    if not devices:
        return any(rule.mode is RuleMode.OFF and group.masks.issubset(rule.match.device) for rule in policy.rules)
    entries = (decide_guard(policy, each, PolicyFacts(frozenset({"another node"}))) for each in devices)
    return all(each.rule and not each.guarded for each in entries)
