# SPDX-License-Identifier: GPL-2.0-or-later
"""What ten times as many rules cost. Work is counted in calls of functions, so the machine makes no difference."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import replace
from types import FrameType

import pytest
from policy_samples import CALLER, device, intent

from enforcer.model.disks.resource import Device, DevNum, ResourceId, UseKind
from enforcer.model.intent import Intent
from enforcer.policy.checks.disk_check import KnownDisks, check_against_disks
from enforcer.policy.checks.lint import lint
from enforcer.policy.checks.loops import loop_refusal_mode
from enforcer.policy.engine import FstypeHandling, PolicyVerdict, decide, decide_guard, kernel_fstypes
from enforcer.policy.parse import parse
from enforcer.policy.rules import Policy

pytestmark = pytest.mark.thorough

ALL = '["mount", "swap", "write-open", "dm-load", "loop"]'
TENFOLD = 12  # what ten times the rules may cost
NOTHING_MORE = 1.5  # what they may cost if only one of them is meant

CONDITIONS = {  # of rule number N
    "a disk": 'device = "wwn-0x5000c500{0:06}"',
    "a disk as lsblk names it": 'device = "0x5000c500{0:06}"',
    "disks that begin alike": 'device = "wwn-0x5000c500{0:06}*"',
    "disks that end alike": 'device = "wwn-*{0:06}"',
    "a name that may be several things": 'device = "db{0:06}"',
    "a unit on one disk": 'device = "vg:db", subject = {{ unit = "db{0:06}.service" }}',
    "a unit": 'subject = {{ unit = "db{0:06}.service" }}',
    "every unit but one": 'device = "vg:db", subject = {{ unit = "!db{0:06}.service" }}',
    "a user": "subject = {{ uid = {0} }}",
    "a mount point": 'target = "/srv/{0:06}"',
    "a mount point on any disk": 'device = "wwn-*", target = "/srv/{0:06}"',
    "the same": 'device = "vg:db"',
}


def calls(work: Callable[[], object]) -> int:
    """How many functions are called, those of the interpreter among them. What is kept for later was made before."""
    work()
    found = 0

    def count(_frame: FrameType, event: str, _what: object) -> None:
        nonlocal found
        found += event in ("call", "c_call")

    before = sys.getprofile()
    sys.setprofile(count)
    try:
        work()
    finally:
        sys.setprofile(before)
    return found


def text(rules: int, condition: str, on: str = ALL) -> str:
    return "".join(
        f'[[rule]]\nid = "r{number}"\non = {on}\nmatch = {{ {condition.format(number)} }}\n' for number in range(rules)
    )


def disk(number: int) -> Device:
    found = device(ResourceId(f"wwn-0x5000c500{number:06}"), name=f"sd{number}", aliases=(f"vg:db{number:06}",))
    return replace(found, dev=DevNum(8, number))


def last(rules: int) -> Intent:
    """A mount that the last rule is about, whichever condition it has."""
    number = rules - 1
    caller = replace(CALLER, unit=f"db{number:06}.service", uid=number)
    return replace(intent(dev=disk(number)), target=f"/srv/{number:06}", caller=caller)


@pytest.mark.parametrize(
    "what",
    [what for what in CONDITIONS if what not in ("a unit on one disk", "every unit but one", "the same")],
)
def test_a_decision_costs_no_more_with_many_rules(what: str) -> None:
    few, many = (parse(text(rules, CONDITIONS[what])) for rules in (4, 200))
    assert decide(many, last(200)).rule == "r199" and decide(few, last(4)).rule == "r3"
    assert calls(lambda: decide(many, last(200))) < NOTHING_MORE * calls(lambda: decide(few, last(4)))


def test_nor_with_many_disks_in_one_rule() -> None:
    def ask(disks: int) -> Callable[[], object]:
        names = [f"wwn-0x5000c500{number:06}" for number in range(disks)]
        san, asked = parse(f'[[rule]]\nid = "san"\non = {ALL}\nmatch = {{ device = {names} }}'), last(disks)
        assert decide(san, asked).rule == "san"
        return lambda: decide(san, asked)

    assert calls(ask(500)) < NOTHING_MORE * calls(ask(4))


def test_nor_with_many_exports_of_a_file_server() -> None:
    def ask(rules: int) -> Callable[[], object]:
        exports = parse(text(rules, 'source = "nas:/x/{0}"', on='["mount"]'))
        asked = replace(intent(), fstype="nfs", source=f"nas:/x/{rules - 1}")
        assert decide(exports, asked).rule == f"r{rules - 1}"
        return lambda: decide(exports, asked)

    assert calls(ask(200)) < NOTHING_MORE * calls(ask(4))


@pytest.mark.parametrize("what", ["a disk", "disks that begin alike", "a mount point", "a unit"])
def test_neither_does_what_is_sent_to_the_kernel(what: str) -> None:
    """Whoever may come to use the disk, so most conditions are open."""

    def tell(rules: int) -> Callable[[], object]:
        some, last_disk = parse(text(rules, CONDITIONS[what])), disk(rules - 1)
        assert decide_guard(some, last_disk).guarded
        return lambda: (
            decide_guard(some, last_disk),
            loop_refusal_mode(some, last_disk),
            kernel_fstypes(some, ["tmpfs"]),
        )

    assert calls(tell(200)) < NOTHING_MORE * calls(tell(4))


def test_a_mount_whose_target_is_not_known_yet_meets_many_rules_at_once() -> None:
    """A mount through fsopen(2) has no target when its superblock is made."""
    few, many = (parse(text(rules, CONDITIONS["a mount point"])) for rules in (4, 200))
    asked = replace(last(4), target="")
    assert decide(many, asked) == decide(few, asked)
    assert calls(lambda: decide(many, asked)) < NOTHING_MORE * calls(lambda: decide(few, asked))


@pytest.mark.parametrize("what", CONDITIONS)
def test_reading_and_checking_a_policy_grow_with_the_number_of_rules(what: str) -> None:
    def check(some: Policy, disks: int) -> object:
        return lint(some), check_against_disks(some, KnownDisks(tuple(map(disk, range(disks)))))

    small, large = (text(rules, CONDITIONS[what]) for rules in (20, 200))
    assert calls(lambda: parse(large)) < TENFOLD * calls(lambda: parse(small))
    few, many = parse(small), parse(large)
    assert calls(lambda: check(many, 200)) < TENFOLD * calls(lambda: check(few, 20))


def test_types_that_no_rule_names_pass_with_many_rules_too() -> None:
    many = parse(text(200, CONDITIONS["a disk"]))
    assert kernel_fstypes(many, ["tmpfs"])["tmpfs"] is FstypeHandling.PERMIT
    assert decide(many, replace(intent(kind=UseKind.MOUNT), fstype="tmpfs")).action is PolicyVerdict.PERMIT
