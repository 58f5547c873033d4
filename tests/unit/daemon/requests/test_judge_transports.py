# SPDX-License-Identifier: GPL-2.0-or-later
"""A rule for a transport in the daemon: the guard's entries, tables of maps, and the records that replay reads."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest
from lab_court import LOCAL, TABLE, mount, refuses
from lab_node import SAN, SECOND, B, disk
from lab_volumes import GROUP, Shared, X, linear, resource, volume

from enforcer.audit.history.replay import JudgedLine, Replayer
from enforcer.audit.read.decoding import decoder
from enforcer.audit.record import Origin, build
from enforcer.daemon.lvm.old_maps import OldMaps
from enforcer.kernel.abi import GuardState
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.policy.rules import Implicit, Match
from enforcer.storage.dmtable import DmTable, DmTarget
from enforcer.util.escape import to_json

ISCSI = replace(SAN, match=Match(transport=("iscsi",)))
OWN = ResourceId("local-1")
LUN = disk(SECOND, "sdb", B, attached_by="iscsi", transports=frozenset({"iscsi"}), start=0, size_bytes=1 << 24)
OWN_DISK = disk(LOCAL, "sdc", OWN, transports=frozenset({"local"}), start=0, size_bytes=1 << 24)
OVER_BOTH = (DmTarget(0, 10, "linear", f"{LOCAL} 100".encode()), DmTarget(10, 10, "linear", f"{SECOND} 100".encode()))


@pytest.fixture(autouse=True)
def attached(court):
    court.rules(ISCSI, unknown=Implicit.PERMIT)
    court.node.add(LUN)
    court.node.add(OWN_DISK)


def test_a_lun_is_guarded_once_it_is_there_and_a_mount_takes_its_lease(court, node):
    assert (node.state(SECOND), node.state(LOCAL)) == (GuardState.FREE, GuardState.UNGUARDED)
    assert court.judge(mount(SECOND))[1].token and not court.judge(mount(LOCAL))[1].token


@pytest.mark.parametrize("targets", [linear(100, 10), OVER_BOTH])
def test_a_table_is_refused_on_a_lun_that_another_node_holds(court, node, targets):
    node.store.hold(B)
    court.table = DmTable("secret", "", None, targets)
    assert refuses(court.judge(TABLE)[1])


def test_a_table_on_an_array_that_has_just_started_needs_the_lease_of_its_lun(court, node):
    array = node.add(disk(DevNum(9, 1), "md1"))
    node.there[array.dev] = replace(LUN, dev=array.dev, name="md1", below=(SECOND,), start=None)
    node.store.hold(B)
    court.table = DmTable("secret", "", None, (DmTarget(0, 10, "linear", b"9:1 0"),))
    assert refuses(court.judge(TABLE)[1])


@pytest.mark.parametrize(("before", "guarded"), [(LUN, True), (OWN_DISK, False)])
@pytest.mark.parametrize("left", [(), ("unknown",)])
def test_a_map_in_use_keeps_its_transport_when_its_disk_has_gone(node, before, guarded, left):
    node.add(replace(before, dev=X, name="dm-1"))
    node.count(X, uses=1)
    node.add(disk(X, "dm-1", size_bytes=512, transports=frozenset(left), problem="it went away" if left else ""))
    assert node.devices.known[X].guarding.guarded is guarded


def test_a_local_volume_in_use_needs_a_lease_to_grow_onto_a_lun(court, node, monkeypatch):
    Shared(court, monkeypatch)
    monkeypatch.setattr(OldMaps, "check_table", AsyncMock(return_value=None))  # the lab's group has only one disk
    node.add(LUN)
    own = ResourceId(OWN.lun, resource("x").path)
    node.add(replace(volume(X, 100, 10), resources=(own,), extents=((own, ((100, 10),)),)))
    node.count(X, uses=1)
    assert node.state(X) is GuardState.UNGUARDED
    node.store.hold(B)
    court.table = DmTable("vg-x", f"LVM-{GROUP}{'x' * 32}", X, OVER_BOTH)
    verdict = court.judge(TABLE)[1]
    assert refuses(verdict) and "node-2" in verdict.reason


def replayed(court, dev, change):
    record = build(Origin("node", "boot"), *court.judge(mount(dev)))
    change(record)
    replaying = Replayer(court.node.policy)
    replaying.add(decoder(JudgedLine)(to_json(record).encode()))
    found = replaying.result()
    return found.judged, found.older, found.unjudged, found.changes


def without_transports(record):
    del record["judged"]["devices"][0]["transports"]


def of_two_devices(record):
    without_transports(record)
    record["judged"]["devices"] *= 2


@pytest.mark.parametrize("dev", [SECOND, LOCAL])
@pytest.mark.parametrize(
    ("change", "counts"),
    [
        (lambda record: record["device"].pop("attached_by"), (1, 0, 0)),
        (without_transports, (1, 1, 0)),
        (lambda record: record.pop("judged"), (1, 1, 0)),
        (of_two_devices, (0, 0, 1)),
    ],
)
def test_replay_comes_to_the_same_verdict_and_counts_older_records_that_hold_less(court, node, dev, change, counts):
    assert replayed(court, dev, change) == (*counts, [])
