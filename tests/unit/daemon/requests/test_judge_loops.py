# SPDX-License-Identifier: GPL-2.0-or-later
"""A rule may refuse loop devices on a device. Whatever else a rule says of them, the open of the device has done it."""

from __future__ import annotations

import errno
from dataclasses import replace

import pytest
from lab_court import Court, entry, refuses
from lab_node import SAN, SECOND, B

from enforcer.kernel.abi import AskFlag, GuardFlag, Op
from enforcer.model.disks.resource import UseKind
from enforcer.model.intent import Effect
from enforcer.policy.rules import Mask, Match, Rule, RuleMode, RuleSubject, RuleVerdict

NO_LOOPS = Rule(
    "no-loops", frozenset({UseKind.LOOP}), match=Match(device=("wwn-b",)), verdict=RuleVerdict.REFUSE, errno=errno.EROFS
)
ATTACH = entry(Op.LOOP, SECOND, syscall_nr=16, cmd=0x4C0A)
LOOPS = GuardFlag.LOOP | GuardFlag.LOOP_REFUSE


def flags(court: Court) -> GuardFlag:
    """What the kernel is told of loop devices on the second disk."""
    return GuardFlag(court.node.entry(SECOND).flags) & LOOPS


def test_a_rule_refuses_loop_devices_although_the_lease_is_here(court: Court) -> None:
    court.rules(NO_LOOPS, SAN)
    assert court.judge(entry())[1].effect is Effect.PERMIT and court.node.store.ours(), "losetup has opened the disk"
    intent, verdict = court.judge(ATTACH)
    assert (intent.kind, intent.device) == (UseKind.LOOP, court.node.there[SECOND])
    assert refuses(verdict, errno.EROFS) and verdict.rule == "no-loops"
    assert flags(court) == LOOPS


@pytest.mark.parametrize("error", [errno.EBUSY, errno.EAGAIN])
def test_losetup_and_mount_are_not_advised_to_try_again(court: Court, error: int) -> None:
    court.rules(replace(NO_LOOPS, errno=error))
    assert refuses(court.judge(ATTACH)[1], errno.EPERM)


def test_in_mode_audit_it_is_recorded_and_goes_on_although_another_rule_enforces(court: Court) -> None:
    court.rules(replace(NO_LOOPS, mode=RuleMode.AUDIT), SAN)
    verdict = court.judge(ATTACH)[1]
    assert (verdict.effect, verdict.rule) == (Effect.WOULD_REFUSE, "no-loops")
    assert flags(court) == GuardFlag.LOOP, "and it goes on too if the daemon does not answer"


def test_it_refuses_only_the_callers_that_it_names(court: Court) -> None:
    others = Match(device=("wwn-b",), subject=RuleSubject(comm=Mask("prog", negate=True)))
    court.rules(replace(NO_LOOPS, match=others), SAN)
    assert court.judge(ATTACH)[1].effect is Effect.PERMIT
    assert refuses(court.judge(replace(ATTACH, comm=b"losetup"))[1], errno.EROFS)
    assert flags(court) == LOOPS


@pytest.mark.parametrize("rules", [(SAN,), (SAN, NO_LOOPS), (replace(NO_LOOPS, mode=RuleMode.OFF), SAN)])
def test_without_such_a_rule_nobody_is_asked(court: Court, rules: tuple[Rule, ...]) -> None:
    court.rules(*rules)
    assert flags(court) == GuardFlag(0)


def test_a_loop_device_for_reading_needs_no_lease(court: Court) -> None:
    court.node.store.hold(B)
    reads = replace(ATTACH, flags=AskFlag.READ_ONLY)
    assert court.judge(reads)[1].effect is Effect.PERMIT and not court.node.store.ours()
    court.rules(NO_LOOPS)
    assert refuses(court.judge(reads)[1], errno.EROFS)
