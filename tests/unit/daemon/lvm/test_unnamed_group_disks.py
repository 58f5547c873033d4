# SPDX-License-Identifier: GPL-2.0-or-later
"""A rule names a volume group, but not one of its disks. The volumes keep their leases, and the disk is reported."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from lab_court import TABLE, refuses
from lab_node import SAN, SECOND, B, disk, run
from lab_volumes import GROUP, Shared, X, linear, resource, volume

from enforcer.daemon.lvm.old_maps import OldMaps
from enforcer.daemon.lvm.unguarded_disks import UnguardedDisks
from enforcer.health.own import node_findings
from enforcer.kernel.abi import GuardState
from enforcer.model.disks.resource import Device, DevNum, ResourceId, UseKind
from enforcer.model.intent import Effect
from enforcer.policy.rules import Match, MultiAttached, RuleMode
from enforcer.storage.dmtable import DmTable, DmTarget

BY_GROUP = replace(SAN, id="group", match=Match(device=("vg:vg",)))
EMPTY = Device(DevNum(253, 7), "dm-7", (), ())
SHARED = disk(SECOND, "sdb", B, start=0, size_bytes=1 << 24, attached_by="iscsi")
LOCAL = disk(DevNum(8, 64), "sde", ResourceId("local-1"), start=0, size_bytes=1 << 24)


@pytest.fixture
def vg(court, monkeypatch):
    shared = Shared(court, monkeypatch)
    shared.activate(X, 100, 10)
    court.rules(BY_GROUP)
    assert shared.node.state(SECOND) is GuardState.UNGUARDED
    return shared


@pytest.mark.parametrize("mask", ["vg:vg", "lv:vg/x", "/dev/vg/x"])
def test_a_volume_in_use_gets_no_new_sectors_before_their_lease(vg, mask):
    vg.node.add(replace(volume(X, 100, 10), aliases=(mask,)))
    vg.court.rules(replace(BY_GROUP, match=Match(device=(mask,))))

    async def scenario():
        await vg.use(X)
        vg.written["x"] = 100, 20
        theirs = vg.node.store.hold(resource("y"), extents=((110, 10),))
        assert refuses(await vg.load(X, 100, 20))
        del vg.node.store.records[theirs.resource, theirs.holder.node]
        assert (await vg.load(X, 100, 20)).token and vg.leased("x") == ((100, 20),)

    run(scenario())


def test_the_mirror_of_pvmove_takes_a_lease(vg):
    vg.written["m"] = 300, 10
    mirror = DmTarget(0, 10, "mirror", f"core 1 1024 1 {SECOND} 300".encode())
    vg.court.table = DmTable("vg-pvmove0", f"LVM-{GROUP}{'m' * 32}", DevNum(253, 7), (mirror,))
    assert vg.court.judge(TABLE)[1].token and vg.leased("m") == ((300, 10),)


@pytest.mark.parametrize("used", [False, True])
def test_a_volume_of_a_whole_group_leases_its_disk_if_it_is_in_use(vg, used):
    vg.court.whole_groups = ("vg",)
    vg.node.count(X, uses=int(used))
    assert run(vg.load(X, 100, 10)).effect is Effect.PERMIT
    assert set(vg.node.store.ours()) == ({B} if used else set())


def reload(vg, *lower, of=("vg-x", f"LVM-{GROUP}{'x' * 32}", X)):
    """Judge a table with one linear target on each lower device."""
    for each in lower:
        vg.node.add(each)
    targets = (DmTarget(10 * n, 10, "linear", f"{each.dev} 100".encode()) for n, each in enumerate(lower))
    vg.court.table = DmTable(*of, tuple(targets))
    return vg.court.judge(TABLE)[1]


@pytest.mark.parametrize("count", [1, 2])
def test_a_volume_in_use_may_move_onto_maps_without_a_disk(vg, count):
    """LVM puts a lost leg on an error map to repair its mirror."""
    vg.node.count(X, uses=1)
    empty = [EMPTY, replace(EMPTY, dev=DevNum(253, 8), name="dm-8")][:count]
    assert reload(vg, *empty).effect is Effect.PERMIT and not vg.node.store.calls


@pytest.mark.parametrize("used", [False, True])
def test_a_map_without_a_disk_gets_one_only_under_a_lease_while_a_guarded_volume_writes_through_it(vg, used):
    vg.node.add(EMPTY)
    vg.node.add(replace(volume(X, 100, 10), below=(EMPTY.dev,)))
    vg.node.count(X, uses=int(used))
    vg.node.store.hold(B)
    assert refuses(reload(vg, SHARED, of=("filler", "", EMPTY.dev))) is used


@pytest.mark.parametrize("mode", [RuleMode.ENFORCE, RuleMode.AUDIT])
def test_a_volume_without_a_disk_keeps_its_own_rule_below_an_audited_map(vg, mode):
    above = disk(DevNum(253, 9), "dm-9", ResourceId("local-2"), below=(X,))
    audited = replace(SAN, id="above", match=Match(device=("local-2",)), mode=RuleMode.AUDIT)
    vg.court.rules(audited, replace(BY_GROUP, mode=mode))
    vg.node.add(replace(volume(X, 100, 10), resources=(), extents=(), below=()))
    vg.node.add(above)
    vg.node.count(X, uses=1)
    vg.node.count(above.dev, uses=1)
    vg.node.store.hold(B)
    assert reload(vg, SHARED).effect is (Effect.REFUSE if mode is RuleMode.ENFORCE else Effect.WOULD_REFUSE)


@pytest.mark.parametrize("held", [False, True])
@pytest.mark.parametrize("whole", [(), ("vg",)])
@pytest.mark.parametrize("disk_rules", [(), (replace(SAN, mode=RuleMode.AUDIT),)], ids=["default", "rule"])
def test_an_enforced_volume_needs_the_lease_of_an_audited_disk(vg, disk_rules, whole, held):
    vg.court.whole_groups = whole
    vg.court.rules(BY_GROUP, *disk_rules, multi_attached=MultiAttached.AUDIT)
    run(vg.node.devices.classifier.set_seen_by({B.lun: frozenset({"node-2"})}))
    vg.node.count(X, uses=1)
    if held:
        vg.node.store.hold(B)
    assert reload(vg, SHARED).effect is (Effect.REFUSE if held else Effect.PERMIT)
    assert bool(vg.node.store.ours()) is not held


def test_an_enforced_volume_waits_for_an_audited_disk_as_its_rule_says(vg):
    vg.court.rules(BY_GROUP, replace(SAN, mode=RuleMode.AUDIT, wait_s=5.0))
    vg.node.count(X, uses=1)
    theirs = vg.node.store.hold(B)

    async def scenario():
        asyncio.get_running_loop().call_later(2, vg.node.store.records.pop, (theirs.resource, theirs.holder.node))
        assert (await vg.load(X, 100, 10)).token

    run(scenario())


@pytest.mark.parametrize("held", [False, True])
@pytest.mark.parametrize(
    "narrow",
    [{"on": frozenset({UseKind.MOUNT})}, {"match": Match(device=("vg:vg",), fstype=("xfs",))}],
    ids=["on", "fstype"],
)
def test_a_narrow_rule_of_a_volume_holds_on_a_disk_that_is_audited_by_its_device_name(vg, narrow, held):
    vg.node.add(lower := replace(SHARED, aliases=(*SHARED.aliases, "/dev/sdb")))
    vg.court.rules(replace(BY_GROUP, **narrow), replace(SAN, match=Match(device=("/dev/sdb",)), mode=RuleMode.AUDIT))
    run(vg.node.devices.classifier.set_seen_by({B.lun: frozenset({"node-2"})}))
    vg.node.count(X, uses=1)
    if held:
        vg.node.store.hold(B)
    assert reload(vg, lower).effect is (Effect.REFUSE if held else Effect.PERMIT)
    assert bool(vg.node.store.ours()) is not held


@pytest.mark.parametrize("mask", ["wwn-*", "/dev/sdb"])
def test_audit_rules_alone_refuse_no_table(vg, mask):
    vg.node.add(lower := replace(SHARED, aliases=(*SHARED.aliases, "/dev/sdb")))
    vg.court.rules(replace(SAN, match=Match(device=(mask,)), mode=RuleMode.AUDIT))
    run(vg.node.devices.classifier.set_seen_by({B.lun: frozenset({"node-2"})}))
    vg.node.count(X, uses=1)
    vg.node.store.hold(B)
    assert reload(vg, lower).effect is Effect.WOULD_REFUSE


@pytest.mark.parametrize("of_the_system", [False, True])
@pytest.mark.parametrize("step", [1, -1])
def test_only_a_volume_of_the_system_grows_from_the_system_s_disk_without_a_lease(vg, step, of_the_system):
    vg.node.add(replace(volume(X, 100, 10), system="holds /" if of_the_system else ""))
    vg.node.count(X, uses=1)
    vg.node.store.hold(B)
    assert refuses(reload(vg, *[replace(LOCAL, system="is below /"), SHARED][::step])) is not of_the_system


@pytest.mark.parametrize("whole", [(), ("vg",)])
@pytest.mark.parametrize("lower", [(SHARED, EMPTY), (EMPTY, SHARED), (SHARED, LOCAL), (LOCAL, SHARED)])
def test_a_rule_for_a_transport_finds_its_disk_in_any_place_of_the_table(vg, whole, lower):
    vg.court.whole_groups = whole
    vg.node.add(replace(volume(X, 100, 10), attached_by="iscsi"))
    vg.court.rules(replace(BY_GROUP, match=Match(device=("vg:vg",), transport=("iscsi",))))
    vg.node.count(X, uses=1)
    vg.node.store.hold(B)
    assert refuses(reload(vg, *lower))


def test_a_stricter_default_on_a_volume_does_not_spare_its_new_disk_the_lease(vg):
    vg.court.whole_groups = ("vg",)
    vg.court.rules(replace(BY_GROUP, on=frozenset({UseKind.MOUNT})))
    run(vg.node.devices.classifier.set_seen_by({B.lun: frozenset({"node-2"})}))
    vg.node.count(X, uses=1)
    vg.node.store.hold(*LOCAL.resources)
    assert reload(vg, LOCAL).blocking


def test_a_local_map_that_has_lost_its_disk_gets_another_without_the_store(vg):
    lost = Device(DevNum(253, 20), "dm-20", (), (), problem="sdx went away", lacks_disk=True, lun_unknown=True)
    vg.node.add(lost)
    vg.node.count(lost.dev, uses=1)
    assert reload(vg, LOCAL, of=("scratch", "", lost.dev)).effect is Effect.PERMIT and not vg.node.store.calls


@pytest.mark.parametrize("active", [False, True])
def test_an_idle_volume_gets_its_table_while_another_node_uses_it(vg, active):
    if not active:
        vg.node.devices.classifier.forget(vg.node.there.pop(X).dev)
    vg.node.store.hold(resource("x"), extents=((100, 10),))
    assert run(vg.load(X, 100, 10)).effect is Effect.PERMIT and not vg.node.store.ours()


def test_a_volume_of_another_group_needs_no_store(vg):
    vg.court.rules(replace(BY_GROUP, match=Match(device=("vg:other",))))
    vg.node.count(X, uses=1)
    vg.court.table = DmTable("vg-x", f"LVM-{GROUP}{'x' * 32}", X, linear(100, 20))
    assert vg.court.judge(TABLE)[1].effect is Effect.PERMIT and not vg.node.store.calls


def watch(vg):
    """Return a function that makes the regular look, and lists the subjects of the finding."""
    node, parts = vg.node, vg.parts
    unguarded = UnguardedDisks(node.devices, node.current)
    maps = OldMaps(
        node.devices.catalogue, parts.maps, parts.groups, node.leases.uses, lambda *_: None, unguarded.on_groups
    )

    def subjects():
        run(maps.compare_all())
        return [each.subject for each in node_findings(unguarded.status()) if each.code == "group-disk-unguarded"]

    return subjects


@pytest.mark.parametrize("end", ["a rule", "a rule in mode off", "a local group", "no volume", "system", "sqlite"])
def test_the_disk_is_reported_until_something_explains_it(vg, end):
    subjects = watch(vg)
    assert subjects() == [str(B)]
    match end:
        case "a rule":
            vg.court.rules(BY_GROUP, SAN)
        case "a rule in mode off":
            vg.court.rules(BY_GROUP, replace(SAN, mode=RuleMode.OFF))
        case "a local group":
            vg.court.rules(replace(BY_GROUP, multi_attached=False))
        case "no volume":
            vg.node.devices.classifier.forget(vg.node.there.pop(X).dev)
        case "system":
            vg.node.add(disk(SECOND, "sdb", B, start=0, system="/"))
        case "sqlite":
            vg.node.devices.other_nodes.alone = True
    assert subjects() == []
