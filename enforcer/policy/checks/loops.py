# SPDX-License-Identifier: GPL-2.0-or-later
"""Policy decisions for a loop device that is set up on a guarded device.

Whoever sets one up for writing has opened the device below for writing first, and got its lease then. So a rule that
wants a lease has it, and only a rule that refuses has more to say.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable

from enforcer.model.disks.resource import Device, UseKind
from enforcer.model.intent import Intent
from enforcer.policy.engine import Decision, PolicyVerdict
from enforcer.policy.match import MatchResult, candidate_rules, match_device, match_rule, rules_for_device
from enforcer.policy.rules import Policy, Rule, RuleMode, RuleVerdict

# To mount(8) and losetup(8) both mean that somebody else was quicker to get the loop device. So they try another one,
# again and again (context_loopdev.c in libmount, losetup.c).
_TRY_AGAIN = (errno.EBUSY, errno.EAGAIN)


def loop_refusal_mode(policy: Policy, device: Device) -> RuleMode:
    """Return the strictest mode of the rules that refuse a loop device on this device; OFF if none."""
    if not policy.index.refuses_loops:
        return RuleMode.OFF
    rule = _strictest((rule, _match_loops(rule, device)) for rule in rules_for_device(policy, device))
    return rule.mode if rule is not None else RuleMode.OFF


def decide_loop(policy: Policy, intent: Intent) -> Decision:
    """Decide on a loop device: REFUSE if a rule refuses it, and PERMIT otherwise."""
    rule = _strictest((rule, match_rule(rule, intent)) for rule in candidate_rules(policy, intent))
    if rule is None:
        reason = "no rule refuses it, and who opened the device for writing has its lease"
        return Decision(PolicyVerdict.PERMIT, RuleMode.OFF, reason, generation=policy.generation)
    return Decision(
        PolicyVerdict.REFUSE,
        rule.mode,
        f"rule {rule.id} refuses it",
        rule=rule.id,
        errno=errno.EPERM if rule.errno in _TRY_AGAIN else rule.errno,
        generation=policy.generation,
        forbidden=True,
    )


def _match_loops(rule: Rule, device: Device) -> MatchResult:
    """Check if the rule decides for every loop device on this device, for some, or for none."""
    if UseKind.LOOP not in rule.uses:
        return MatchResult.NO
    return min(match_device(rule, device), MatchResult.PERHAPS if rule.is_narrow else MatchResult.YES)


def _strictest(rules: Iterable[tuple[Rule, MatchResult]]) -> Rule | None:
    """Return the strictest refusing rule, up to the first one that surely matches."""
    strictest: Rule | None = None
    for rule, matches in rules:
        refuses = matches is not MatchResult.NO and rule.verdict is RuleVerdict.REFUSE and rule.mode is not RuleMode.OFF
        refuses &= UseKind.LOOP in rule.on  # a rule against writing opens has nothing against a read-only loop device
        if refuses and (strictest is None or (strictest.mode, rule.mode) == (RuleMode.AUDIT, RuleMode.ENFORCE)):
            strictest = rule
        if matches is MatchResult.YES:
            break
    return strictest
