# SPDX-License-Identifier: GPL-2.0-or-later
"""Which leases a command of LVM takes when it opens a disk. Its group has x on this disk, and far on another one."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from lab_court import entry, refuses
from lab_node import ME, OTHER, SAN, SECOND, B, disk, run

from enforcer.audit import caller_terminal, record
from enforcer.audit.read.view import AuditRecord
from enforcer.cli.views import group_table
from enforcer.daemon.lvm import groups, old_maps, volume_changes, volume_uses
from enforcer.daemon.requests import callers, volume_messages
from enforcer.kernel.abi import AskFlag
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.disks.volumes import CHANGE, METADATA, WISHES, child_resource
from enforcer.model.intent import Effect
from enforcer.model.lease import COPY, HeldLease, Liveness
from enforcer.policy.rules import Match, RuleMode
from enforcer.storage import sources
from enforcer.storage.guests import qemu
from enforcer.storage.lvm.metadata import BadMetadata, Segment, Volume, VolumeGroupMetadata
from enforcer.util.clock import boot_ns

FAR_DISK, FAR = DevNum(8, 64), ResourceId("wwn-0x5000c5000000fa00")
THIRD_DISK, THIRD = DevNum(8, 80), ResourceId("wwn-0x5000c5000000fb00")
X_HERE, FAR_THERE = child_resource(B, "lv-xid"), child_resource(FAR, "lv-farid")


class Lvm:
    """``names``: what the metadata calls each volume. ``readable``: the disks that answer."""

    def __init__(self, court, monkeypatch, whole=()):
        self.court, self.store, self.line = court, court.node.store, ""
        self.names, self.readable, self.damaged = {"xid": "x", "farid": "far"}, {SECOND: "near"}, False
        node = court.node
        node.add(disk(SECOND, "sdb", B, start=0, size_bytes=1 << 24))
        court.whole_groups = whole
        monkeypatch.setattr(callers, "runs_program", lambda _tid, program: program.endswith("/lvm"))
        monkeypatch.setattr(qemu, "command_line", lambda _pid: self.line.split())
        self.paths = {b"/dev/sdb": SECOND, b"/dev/sde": FAR_DISK, b"/dev/sdf": THIRD_DISK}
        monkeypatch.setattr(sources, "resolve", lambda _tid, path: self.paths.get(path))
        monkeypatch.setattr(groups.GroupReader, "_read_blocking", self._read)
        monkeypatch.setattr(volume_changes, "LEAVING_NS", 0)

    def plug(self):
        self.court.node.add(disk(FAR_DISK, "sde", FAR, start=0, size_bytes=1 << 24))
        self.readable[FAR_DISK] = "away"

    def plug_third(self, uuid):
        self.court.node.add(disk(THIRD_DISK, "sdf", THIRD, start=0, size_bytes=1 << 24))
        self.readable[THIRD_DISK] = uuid

    def opens(self, line, flags=0):
        self.line = line
        self.intent, verdict = run(self.court.judging(entry(flags=flags)))
        return verdict

    def _read(self, dev, _before, _start):
        if dev not in self.readable:
            raise OSError(5, "gone")
        if self.damaged:
            raise BadMetadata("damaged")
        on = {"xid": "near", "farid": "away"}
        found = {
            uuid: Volume(name, uuid, True, "striped", (Segment(0, 8, 0, ((on[uuid], 100),)),), frozenset())
            for uuid, name in self.names.items()
        }
        by_name = {volume.name: volume for volume in found.values()}
        group = VolumeGroupMetadata("vg", "g", 1, frozenset(on.values()), by_name, found, frozenset())
        return groups._PhysicalVolume(self.readable[dev], {}, (group,) if self.readable[dev] in group.disks else ())


@pytest.fixture
def lvm(court, monkeypatch):
    return Lvm(court, monkeypatch)


@pytest.mark.parametrize(
    ("line", "works"),
    [
        ("lvcreate -L 1G vg", True),
        ("lvremove vg/far", True),
        ("pvmove /dev/sde", True),
        ("pvmove /dev/sdb:0-7", False),
        ("pvmove /dev/nowhere", False),
        ("lvremove vg/x", False),
        ("lvremove @old", False),
        ("vgcfgrestore -f /no/such/file vg", False),
    ],
)
def test_a_command_runs_beside_a_use_only_if_it_leaves_that_volume_alone(lvm, line, works):
    lvm.plug()
    lvm.store.hold(X_HERE, extents=((100, 8),))
    verdict = lvm.opens(line)
    assert refuses(verdict) is not works and (child_resource(B, METADATA) in lvm.store.ours()) is works
    assert works or verdict.reason.startswith(f"vg/x is in use on {OTHER.node}")


def test_a_refusal_names_the_volume_and_the_remedy_and_is_reported_once(lvm):
    lvm.store.hold(X_HERE, extents=((100, 8),))
    first = lvm.opens("vgremove -S vg_name=vg")
    line = caller_terminal.format_refusal(
        AuditRecord.from_json(record.build(record.Origin(ME.node, ME.boot_id), lvm.intent, first))
    )
    assert line.startswith("enforcer: vg/x is in use") and "sdb" not in line
    assert "because vgremove -S needs all volumes of vg; name the volumes instead, as in lvremove vg/NAME" in line
    again = lvm.opens("vgremove -S vg_name=vg", AskFlag.REFUSED_BEFORE)
    assert refuses(again) and (first.shown_to_caller, again.shown_to_caller, again.reason) == (
        False,
        True,
        first.reason,
    )


def test_the_volume_of_a_dead_node_is_named_too(lvm):
    lvm.store.hold(X_HERE, extents=((100, 8),))
    del lvm.store.present[OTHER.node]
    assert lvm.opens("lvremove vg/x").reason.startswith("vg/x: stranded")


@pytest.mark.parametrize(("before", "after"), [("x", "y"), ("y", "x")])
def test_names_are_resolved_again_after_the_store_has_answered(lvm, before, after):
    lvm.store.hold(X_HERE, extents=((100, 8),))
    lvm.names["xid"] = before

    async def renamed(_call):
        lvm.names["xid"] = after

    lvm.store.during = renamed
    assert refuses(lvm.opens("lvremove vg/y")) is (after == "y")


def test_a_volume_on_a_disk_that_was_never_seen_is_found_by_its_lease(lvm):
    assert lvm.opens("lvremove vg/far").token
    lvm.store.hold(FAR_THERE, extents=((100, 8),))
    assert lvm.opens("vgreduce --removemissing --force vg").reason.startswith("vg/far is in use")


def test_a_volume_on_a_lost_disk_is_leased_where_it_was(lvm):
    lvm.plug()
    assert lvm.opens("lvcreate vg").token
    del lvm.readable[FAR_DISK]
    assert lvm.opens("lvremove vg/far").token and child_resource(FAR_THERE, CHANGE) in lvm.store.ours()


def test_a_silent_store_frees_no_volume_on_a_missing_disk(lvm):
    lvm.store.out_of_reach = True
    assert refuses(lvm.opens("lvremove vg/far"))


def test_a_disk_leaves_its_group_by_force_only_if_no_volume_is_in_use(lvm):
    lvm.plug()
    used = lvm.store.hold(FAR_THERE, extents=((100, 8),))
    reason = lvm.opens("pvremove -ff /dev/sdb", AskFlag.EXCLUSIVE).reason
    assert "vgreduce vg DISK" in reason and "wipefs -a DISK" in reason
    del lvm.store.records[used.resource, OTHER.node]
    verdict = lvm.opens("pvremove -ff /dev/sdb", AskFlag.EXCLUSIVE)
    assert verdict.token and not verdict.shared and B in lvm.store.ours()


@pytest.mark.parametrize(("line", "works"), [("vgcfgrestore vg", True), ("lvremove vg/far", False), ("lvm", False)])
def test_damaged_metadata_can_only_be_repaired_beside_a_use(lvm, line, works):
    lvm.damaged = True
    lvm.store.hold(X_HERE, extents=((100, 8),))
    assert (lvm.opens(line).effect is Effect.PERMIT) is works


@pytest.mark.parametrize("lost", [False, True])
def test_a_group_that_is_leased_whole_loses_no_volume_through_its_free_disk(court, monkeypatch, lost):
    lvm = Lvm(court, monkeypatch, whole=("vg",))
    lvm.plug()
    lvm.store.hold(FAR)
    assert lvm.opens("lvcreate vg").token
    if lost:
        del lvm.readable[FAR_DISK]
    assert refuses(lvm.opens("lvremove vg/far"))


@pytest.mark.parametrize("whole", [(), ("vg",)])
@pytest.mark.parametrize("line", ["lvremove vg/far", "vgreduce --removemissing --force vg"])
@pytest.mark.parametrize("dead", [False, True])
def test_a_disk_that_was_never_read_may_be_any_that_another_node_has_whole(court, monkeypatch, whole, line, dead):
    lvm = Lvm(court, monkeypatch, whole=whole)
    if dead:
        lvm.plug()
        del lvm.readable[FAR_DISK]
    lvm.store.hold(FAR)
    verdict = lvm.opens(line)
    assert refuses(verdict) and (whole or verdict.reason.endswith(f"{FAR} may be the disk that is missing here"))
    assert lvm.opens("lvremove vg/x").token


def test_a_node_that_leases_whole_finds_a_volume_on_a_disk_that_it_never_read(court, monkeypatch):
    lvm = Lvm(court, monkeypatch, whole=("vg",))
    lvm.store.hold(FAR_THERE, extents=((100, 8),))
    assert refuses(lvm.opens("lvremove vg/far"))


def test_what_cannot_be_the_missing_disk_blocks_nobody(lvm):
    lvm.plug_third("")
    lvm.store.hold(THIRD)
    lvm.store.hold(child_resource(FAR, "lv-otherid"), extents=((200, 8),))
    for other in (ResourceId(WISHES, ("any",)), ResourceId("name:vip"), ResourceId("node-two-sda")):
        lvm.store.hold(other)
    assert lvm.opens("lvremove vg/far").token


@pytest.mark.parametrize("original_here", [False, True])
def test_a_copy_of_a_disk_does_not_hide_the_use_of_its_original(lvm, original_here):
    lvm.plug_third("away")
    assert lvm.opens("lvcreate vg").token
    if original_here:
        lvm.plug()
    lvm.store.hold(FAR_THERE, extents=((100, 8),))
    assert lvm.opens("lvremove vg/far").reason.startswith("vg/far is in use")
    assert lvm.opens("vgimportclone /dev/sdb /dev/sdf").token


def call_copies(lvm, *luns):
    lvm.court.rules(replace(SAN, id="copies", match=Match(device=tuple(each.lun for each in luns)), copy=True), SAN)


@pytest.mark.parametrize("told_by", ["rule", "lease"])
@pytest.mark.parametrize("copy_here", [False, True])
def test_a_command_on_the_origin_runs_while_another_node_uses_the_copy(lvm, copy_here, told_by):
    lvm.plug()
    if copy_here:
        lvm.plug_third("near")
    used = child_resource(THIRD, "lv-xid")
    lvm.store.hold(used, extents=((100, 8),))
    remedy = lvm.opens("lvcreate -s vg/x").remedy
    assert remedy.startswith("first look for the other machine") and "copy = true in its rule; otherwise" in remedy
    if told_by == "rule":
        call_copies(lvm, THIRD)
    else:
        lvm.store.hold(used, extents=((100, 8),), facts={COPY: "yes"})
    assert lvm.opens("lvcreate -s vg/x").token


@pytest.mark.parametrize("copy_comes_first", [False, True])
def test_a_group_does_not_take_the_copy_of_its_other_disk_for_that_disk(lvm, copy_comes_first):
    lvm.plug()
    lvm.plug_third("away")
    copy = FAR if copy_comes_first else THIRD
    call_copies(lvm, copy)
    lvm.store.hold(child_resource(copy, "lv-farid"), extents=((100, 8),))
    assert lvm.opens("lvremove vg/far").token
    assert copy.lun not in {resource.lun for resource in lvm.store.ours()}


@pytest.mark.parametrize(("copies", "works"), [((B, FAR), True), ((FAR,), False)])
def test_a_command_runs_beside_a_use_of_the_origin_only_if_all_its_disks_are_copies(lvm, copies, works):
    lvm.plug()
    call_copies(lvm, *copies)
    lvm.store.hold(child_resource(THIRD, "lv-farid"), extents=((100, 8),))
    assert refuses(lvm.opens("lvremove vg/far")) is not works


@pytest.mark.parametrize("reached", [False, True])
def test_a_wrong_key_frees_no_volume_of_the_group_itself(lvm, reached):
    if reached:
        lvm.plug()
    call_copies(lvm, B, FAR)
    lvm.store.hold(FAR_THERE, extents=((100, 8),), facts={COPY: "yes"})
    verdict = lvm.opens("lvremove vg/far")
    assert verdict.reason.startswith("vg/far is in use") and "copy" not in verdict.remedy


def test_an_imported_copy_is_another_group_though_its_volumes_keep_their_uuids(lvm):
    lvm.plug()
    lvm.plug_third("imported")
    lvm.store.hold(child_resource(THIRD, "lv-farid"), extents=((100, 8),))
    assert lvm.opens("lvremove vg/far").token


def test_no_message_advises_a_restore_without_its_file():
    code = "".join(Path(each.__file__).read_text() for each in (volume_messages, group_table, old_maps))
    assert code.count("vgcfgrestore") == code.count("vgcfgrestore --file FILE {") == 3


@pytest.mark.parametrize(
    ("line", "works"),
    [
        ("lvremove vg/far", False),
        ("vgcfgrestore vg", False),
        ("lvremove vg/x", True),
        ("vgck --updatemetadata vg", True),
        ("pvck --repair -f text /dev/sdb", True),
    ],
)
def test_the_other_disks_identify_the_group_of_a_damaged_one(lvm, monkeypatch, line, works):
    def slots(*_area):
        raise BadMetadata("damaged")

    def read(_groups, dev, before, start):
        return groups._read_physical_volume(lambda *_: b"", None) if dev == SECOND else lvm._read(dev, before, start)

    head = SimpleNamespace(
        HEAD_BYTES=0, MetadataSlot=int, volume_uuid=lambda _: "near", metadata_areas=lambda _: [()], read_slots=slots
    )
    monkeypatch.setattr(groups, "label", head)
    monkeypatch.setattr(groups.GroupReader, "_read_blocking", read)
    lvm.plug()
    lvm.store.hold(FAR_THERE, extents=((100, 8),))
    assert (lvm.opens(line).effect is Effect.PERMIT) is works


def test_a_repeated_refusal_follows_the_rule_of_its_own_disk(lvm):
    lvm.store.hold(X_HERE, extents=((100, 8),))
    first = lvm.opens("lvremove vg/x")
    lvm.court.rules(replace(SAN, id="watch", mode=RuleMode.AUDIT))
    again = lvm.opens("lvremove vg/x", AskFlag.REFUSED_BEFORE)
    assert (again.effect, again.rule, again.blocking) == (Effect.WOULD_REFUSE, "watch", first.blocking)


@pytest.mark.parametrize("line", ["pvmove {}", "pvmove -n far {}:0-7", "pvchange -u {}"])
def test_a_command_for_a_disk_of_another_group_needs_nothing_of_this_one(lvm, line):
    loop = lvm.paths[b"/dev/loop3"] = DevNum(7, 3)
    lvm.court.node.add(Device(loop, "loop3", (), ("loop3",)))
    lvm.plug()
    lvm.plug_third("away")
    lvm.store.hold(FAR_THERE, extents=((100, 8),))
    assert lvm.opens(line.format("/dev/loop3")).token
    for path in ("/dev/sde", "/dev/sdf", "/dev/nowhere", "@tag"):
        assert refuses(lvm.opens(line.format(path))), path
    assert refuses(lvm.opens("pvchange -u -S pv_size>0 /dev/loop3")) and refuses(lvm.opens("pvchange -ua"))
    del lvm.readable[FAR_DISK], lvm.readable[THIRD_DISK]
    assert refuses(lvm.opens(line.format("/dev/loop3")))


@pytest.mark.parametrize(("waited_ns", "waits_on"), [(-volume_uses.LEAVING_NS, True), (volume_uses.LEAVING_NS, False)])
def test_a_lease_that_a_command_has_taken_is_waited_for_only_a_moment(lvm, waited_ns, waits_on):
    """It still names the command while a mount keeps it."""
    lease = lvm.store.hold(X_HERE, facts={"comm": "lvcreate", "kind": "write-open"})
    found = SimpleNamespace(device=SimpleNamespace(resources=(X_HERE,)))
    request = SimpleNamespace(resolved=found, entry=SimpleNamespace(asked_ns=boot_ns() - waited_ns))
    refusal = SimpleNamespace(blocking=(HeldLease(lease, Liveness.LIVE),))
    assert run(volume_uses.is_blocker_leaving(request, refusal)) is waits_on
