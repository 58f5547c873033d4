# SPDX-License-Identifier: GPL-2.0-or-later
"""A line of fstab waits for the lease store only if its mount would be refused without it."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from enforcer.cluster.view import NoCluster, Opinion, OpinionKind
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.prepare.outlook import OutlookVerb
from enforcer.daemon.prepare.preparation import MountPreparation
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.policy import parse
from enforcer.policy.engine import NO_FACTS, DeviceGuard, PolicyFacts

NULL = DevNum(1, 3)  # /dev/null stands for the disk
DISK = Device(NULL, "sdx", (ResourceId("wwn-a"),), ("wwn-a",))
AWAY = StoreHealth("no answer", adopted=True)
GUARDED = DeviceGuard(True)


class Silent(NoCluster):
    async def opinion(self, use):
        return Opinion(OpinionKind.OBJECTS, "no quorum")


def rule(name: str, mode: str, device: str = "wwn-*", more: str = 'on = ["mount"]') -> str:
    return f'[[rule]]\nid = "{name}"\nmode = "{mode}"\nmatch = {{ device = ["{device}"] }}\n{more}\n'


def ask(place, rules, store, guarding, device="/dev/null", facts=NO_FACTS, **more):
    (place / "10-site.toml").write_text(rules)
    policy = CurrentPolicy(parse.load([str(place)]))
    known = {NULL: KnownDevice(DISK, guarding, facts)} if guarding else {}
    outlook = OutlookVerb(policy, MountPreparation(policy, None, None, None), store, Silent(), lambda: known)
    request = {"source": device, "device": device, "target": "/srv/db", "pid": os.getpid(), **more}
    return asyncio.run(outlook.answer(request))


@pytest.mark.parametrize(
    ("store", "guarding", "waits"),
    [
        (AWAY, GUARDED, True),
        (StoreHealth(), GUARDED, True),
        (StoreHealth(adopted=True), GUARDED, False),
        (AWAY, DeviceGuard(True, audit=True), False),
        (AWAY, DeviceGuard(False), False),
    ],
    ids=["away", "not asked yet", "there", "audit", "not guarded"],
)
def test_a_device_that_is_there_waits_by_its_guard(tmp_path: Path, store, guarding, waits: bool) -> None:
    assert bool(ask(tmp_path, rule("san", "enforce"), store, guarding)["waits_for"]) == waits


@pytest.mark.parametrize(("mode", "waits"), [("enforce", True), ("audit", False)])
def test_an_absent_device_waits_by_the_rule_that_brings_it_or_else_by_any(tmp_path: Path, mode, waits: bool) -> None:
    brings = rule("db", mode, "vg:db", 'on = ["mount"]\nprepare = [{ lvm = "activate" }]')
    assert bool(ask(tmp_path, brings + rule("san", "enforce"), AWAY, None, "/dev/db/data")["waits_for"]) == waits
    assert bool(ask(tmp_path, rule("san", mode), AWAY, None, "/dev/db/data")["waits_for"]) == waits


@pytest.mark.parametrize("pending", [True, False])
def test_an_absent_device_waits_without_a_rule_while_a_disk_awaits_its_claim(tmp_path: Path, pending: bool) -> None:
    facts = PolicyFacts(unproven=True, pending=pending)
    assert bool(ask(tmp_path, "", AWAY, GUARDED, "/dev/pacemaker", facts)["waits_for"]) == pending


def test_a_source_that_is_no_device_never_waits(tmp_path: Path) -> None:
    assert ask(tmp_path, rule("san", "enforce"), AWAY, None, "")["waits_for"] == ""


def test_a_rule_against_raw_writes_is_named(tmp_path: Path) -> None:
    raw = rule("raw", "enforce", more='on = ["write-open"]\nverdict = "deny"')
    assert ask(tmp_path, raw, AWAY, GUARDED)["write_denied"] == "rule raw refuses it"
    assert ask(tmp_path, rule("san", "enforce"), AWAY, GUARDED)["write_denied"] == ""


def test_only_a_leased_line_that_asks_for_it_waits_for_the_cluster_manager(tmp_path: Path) -> None:
    def waits_for(guarding: DeviceGuard, **more: bool) -> object:
        return ask(tmp_path, rule("san", "enforce"), StoreHealth(adopted=True), guarding, **more)["waits_for"]

    assert waits_for(GUARDED, manager=True) == "the cluster manager: no quorum"
    assert waits_for(GUARDED) == waits_for(DeviceGuard(False), manager=True) == ""
