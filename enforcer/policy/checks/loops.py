# SPDX-License-Identifier: GPL-2.0-or-later
"""What rules say of a loop device that is set up on a guarded device.

Whoever sets one up for writing has opened the device below for writing first, and got its lease then. So a rule that
wants a lease has it, and only a rule that refuses has more to say.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable

from enforcer.model.disks.resource import Device, UseKind
from enforcer.model.intent import Intent
from enforcer.policy.engine import Decision, PolicyVerdict
from enforcer.policy.match import Answer, match_device, match_rule, rules_about, rules_about_device
from enforcer.policy.rules import Policy, Rule, RuleMode, RuleVerdict

# To mount(8) and losetup(8) both mean that somebody else was quicker to get the loop device. So they try another one,
# again and again (context_loopdev.c in libmount, losetup.c).
_TRY_AGAIN = (errno.EBUSY, errno.EAGAIN)


def against_loops(policy: Policy, device: Device) -> RuleMode:
    """How strict rules are with whoever sets up a loop device on this device; OFF if none refuses it to anybody."""
    if not policy.index.refuses_loops:
        return RuleMode.OFF
    rule = _strictest((rule, _about(rule, device)) for rule in rules_about_device(policy, device))
    return rule.mode if rule is not None else RuleMode.OFF


def decide_loop(policy: Policy, intent: Intent) -> Decision:
    """REFUSE if a rule says so, and PERMIT otherwise."""
    rule = _strictest((rule, match_rule(rule, intent)) for rule in rules_about(policy, intent))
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


def _about(rule: Rule, device: Device) -> Answer:
    """Whether the rule decides for every loop device on this device, for some, or for none."""
    if UseKind.LOOP not in rule.uses:
        return Answer.NO
    return min(match_device(rule, device), Answer.PERHAPS if rule.is_narrow else Answer.YES)


def _strictest(rules: Iterable[tuple[Rule, Answer]]) -> Rule | None:
    """The strictest of those that refuse, up to the first one that surely matches."""
    strictest: Rule | None = None
    for rule, matches in rules:
        refuses = matches is not Answer.NO and rule.verdict is RuleVerdict.REFUSE and rule.mode is not RuleMode.OFF
        refuses &= UseKind.LOOP in rule.on  # a rule against writing opens has nothing against a read-only loop device
        if refuses and (strictest is None or (strictest.mode, rule.mode) == (RuleMode.AUDIT, RuleMode.ENFORCE)):
            strictest = rule
        if matches is Answer.YES:
            break
    return strictest
