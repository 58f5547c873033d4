# SPDX-License-Identifier: GPL-2.0-or-later
"""What the number of rules costs: a decision, ``enforcer policy check``, and reading the policy."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

from enforcer.model.disks.resource import Device, DevNum, ResourceId, UseKind
from enforcer.model.intent import Caller, Intent
from enforcer.policy import parse
from enforcer.policy.checks.disk_check import KnownDisks, check_against_disks
from enforcer.policy.checks.lint import lint
from enforcer.policy.engine import decide, decide_guard
from enforcer.policy.rules import Policy
from tools.scaling.curve import Curve, measured

SIZES = (100, 1_000, 10_000)
FEW = 4
DISKS = 3_000  # at most, however many rules there are
WITH_MASK = 10  # every tenth rule, where a share of them has masks

MaskOf = Callable[[int], str]


def whole_name(number: int) -> str:
    """The name of one LUN."""
    return f"wwn-0x5000c500{number:08x}"


def some_with_masks(number: int) -> str:
    """A name, or a mask that has to be tried."""
    return f"wwn-*c5??{number:08x}" if number % WITH_MASK == 0 else whole_name(number)


def policy_text(rules: int, mask_of: MaskOf = whole_name) -> str:
    """A policy file with one rule for each LUN."""
    uses = '["mount", "swap", "write-open", "dm-load", "loop"]'
    return "".join(
        f'[[rule]]\nid = "lun-{number}"\non = {uses}\nmatch = {{ device = "{mask_of(number)}" }}\n\n'
        for number in range(rules)
    )


def disk(number: int) -> Device:
    """The LUN that the rule of this number names, with the names that disks have."""
    lun, name = ResourceId(whole_name(number)), f"sd{number}"
    others = (f"serial:Z{number:07}", f"dm:mpath{number}", f"/dev/mapper/mpath{number}", f"/dev/{name}", name)
    return Device(DevNum(8, number), name, (lun,), (str(lun), *others))


def mount(device: Device) -> Intent:
    """Somebody mounts the device."""
    caller = Caller(pid=1, tid=1, uid=0, comm="mount", exe="/usr/bin/mount", cgroup="/", unit="a.service")
    return Intent(1, UseKind.MOUNT, caller, fstype="ext4", target="/srv", dev=device.dev, device=device)


def _decision(mask_of: MaskOf, rules: int) -> Callable[[], object]:
    """On the disk of the last rule."""
    return partial(decide, parse.parse(policy_text(rules, mask_of)), mount(disk(rules - 1)))


def _kernel_table(rules: int) -> Callable[[], object]:
    policy, last = parse.parse(policy_text(rules)), disk(rules - 1)
    return partial(decide_guard, policy, last)


def _check(mask_of: MaskOf, rules: int) -> Callable[[], object]:
    """All that ``enforcer policy check`` does once it has read the files and looked at the disks."""
    policy = parse.parse(policy_text(rules, mask_of))
    return partial(_checked, policy, KnownDisks(tuple(map(disk, range(min(rules, DISKS))))))


def _checked(policy: Policy, disks: KnownDisks) -> None:
    lint(policy)
    check_against_disks(policy, disks)


def _parse(rules: int) -> Callable[[], object]:
    return partial(parse.parse, policy_text(rules))


def curves() -> Iterator[Curve]:
    """All of it."""
    yield measured("policy decision, whole names", "rules", (FEW, *SIZES), partial(_decision, whole_name))
    yield measured("policy decision, a tenth are masks", "rules", (FEW, *SIZES), partial(_decision, some_with_masks))
    yield measured("entry of one disk in the kernel's table", "rules", SIZES, _kernel_table)
    yield measured("enforcer policy check, whole names", "rules", SIZES, partial(_check, whole_name))
    yield measured("enforcer policy check, a tenth are masks", "rules", SIZES, partial(_check, some_with_masks))
    yield measured("reading the policy", "rules", SIZES, _parse)
