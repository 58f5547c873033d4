# SPDX-License-Identifier: GPL-2.0-or-later
"""Which entries of ``[lost] reservation`` name a LUN, and what is said of the others."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest
from lab_node import DISK, SECOND, disk, make_node, run
from lab_reserving import LUN, story

from enforcer.daemon.reservations.unmatched_entries import UnmatchedEntries
from enforcer.model.disks.disk_facts import PublishedFacts
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.policy.lun_masks import LunMasks
from enforcer.policy.steps import PrepareStep, StepKind

DIGITS = "6001405abcdef0123456789abcdef012"
WWN, OTHER, FAR = f"wwn-0x{DIGITS}", "wwn-0x5000c50015ea71ac", "wwn-0x5000c500aaaaaaaa"
UUID = "5a4d45c1-0000-4000-8000-0123456789ab"


@pytest.mark.parametrize(
    ("entry", "lun"),
    [
        *((form.format(DIGITS), WWN) for form in ("3{}", "0x{}", "naa.{}", "scsi-3{}", "dm-uuid-mpath-3{}")),
        *((form.format(DIGITS), WWN) for form in ("/dev/mapper/3{}", "dm:3{}", "/dev/disk/by-id/dm-name-3{}")),
        (DIGITS.upper(), WWN),
        ("/dev/mapper/36*", WWN),
        ("600140*", WWN),
        ("/dev/mapper/eui.0025385B71B07E2F", "eui-0025385b71b07e2f"),
        ("/dev/mapper/1IET_00010001", "scsi-IET_00010001"),
        ("1IET_00010001", "scsi-IET_00010001"),
        (UUID, f"nvme-uuid.{UUID}"),
    ],
)
def test_each_spelling_names_its_lun_and_no_other(entry, lun):
    assert LunMasks([entry]).matches(lun) and not LunMasks([entry]).matches(OTHER)


@pytest.mark.parametrize("entry", ["mpatha", "mpath*", "/dev/mapper/*", "/dev/mapper/S*", "sd*", f"{WWN}-part1"])
def test_a_name_that_may_be_another_disk_on_the_next_node_names_none(entry):
    assert not LunMasks([entry]).matches_any({WWN, "scsi-IET_00010001", "eui-0025385b71b07e2f"})


@story
async def test_a_namespace_is_reserved_by_the_identifier_that_multipath_prefers(world):
    one, two = (world.node(name, "nvme", named=f"uuid.{UUID}") for name in ("node-1", "node-2"))
    for node in (one, two):
        node.paths[0] = replace(node.paths[0], aliases=(LUN.lun, f"nvme-uuid.{UUID}"))
    assert await one.mount() == "" and world.holders() == {"node-1": "reservation"}
    one.pauses()
    assert await two.mount() == "" and one.writes() == [False]


@pytest.mark.parametrize("by", ["disk", "map"])
@pytest.mark.parametrize(
    ("entry", "version", "guarantee"),
    [
        (f"/dev/mapper/3{DIGITS}", "0.6.0", "none"),
        (f"/dev/mapper/3{DIGITS}", "0.7.0", "reservation"),
        (f"3{DIGITS}", "0.6.0", "reservation"),
    ],
)
@story
async def test_no_reservation_starts_that_an_older_node_with_the_same_entry_could_not_end(
    world, by, entry, version, guarantee
):
    one = world.node("node-1", by, named=entry)
    one.paths[:] = [replace(path, former=(ResourceId(WWN),)) for path in one.paths]
    published = PublishedFacts(frozenset({LUN.lun}), version=version, reserves=True)
    one.neighbours.append(SimpleNamespace(node="node-9", active=False, published=published))
    assert await one.mount() == "" and all(one.writes()) and world.holders() == {"node-1": guarantee}
    assert ("upgrade that node" in one.reservations.problems[LUN.lun]) == (not world.array.type)


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A node with a LUN behind the map mpatha and a second one. Another node sees both, and a third."""
    made = make_node(tmp_path, monkeypatch)
    made.add(replace(disk(DISK, "sda", ResourceId(WWN), carrier=True), aliases=(WWN, "sda", "/dev/sda")))
    made.add(replace(disk(SECOND, "sdb", ResourceId(OTHER)), aliases=(OTHER, "sdb", "/dev/sdb")))
    mapped = disk(DevNum(253, 9), "dm-9", ResourceId(WWN), below=(DISK,), carrier=True)
    made.add(replace(mapped, aliases=(WWN, "dm:mpatha", "/dev/mapper/mpatha")))
    (links := made.sysfs / "dev/disk/by-path").mkdir(parents=True)
    (links / "pci-0-lun-1").symlink_to("../../sdb")
    run(made.devices.classifier.set_seen_by(dict.fromkeys((WWN, OTHER, FAR), frozenset({"node-2"}))))
    return made


def found(node, *entries):
    return UnmatchedEntries(LunMasks(entries), node.devices, node.current, node.sysfs).findings()


@pytest.mark.parametrize(
    ("entry", "right"),
    [
        *((name, WWN) for name in ("mpatha", "/dev/mapper/mpatha", "mpath*", "sda")),
        *((name, OTHER) for name in ("sdb", "/dev/sdb", "/dev/disk/by-path/pci-0-lun-1")),
        *(
            (slip, WWN)
            for slip in (f"wwn-0x3{DIGITS}", f"{WWN[:-1]}f", f"3{DIGITS[:9]}{DIGITS[10:]}", f"wwn-3{DIGITS}x")
        ),
        (f"{FAR[:-1]}b", FAR),
    ],
)
def test_an_entry_without_a_lun_is_a_finding_with_the_name_to_write(node, entry, right):
    (finding,) = found(node, entry)
    assert (finding.code, finding.subject) == ("reservation-without-lun", entry)
    assert right in finding.message and finding.remedy.startswith(f'write "{right}" instead')
    assert not found(node, right)


def test_without_a_near_name_the_finding_lists_the_leased_luns_that_no_entry_names(node):
    (finding,) = found(node, WWN, "wwn-0x2222222222222222")
    assert finding.message.endswith(f"no entry names {OTHER}")


def test_a_mask_may_wait_for_later_luns_only_while_each_leased_one_is_named(node):
    assert not found(node, "wwn-*", "eui-*")
    assert [each.subject for each in found(node, WWN, "wwn-0x5000c6*")] == ["wwn-0x5000c6*"]
    assert [each.subject for each in found(node, "wwn-*", "mpath*")] == ["mpath*"]


def test_the_finding_waits_for_the_other_nodes_and_goes_when_one_sees_the_lun(tmp_path, monkeypatch):
    node = make_node(tmp_path, monkeypatch)
    entries = UnmatchedEntries(LunMasks([FAR]), node.devices, node.current, node.sysfs)
    node.devices.other_nodes._seen_by = None
    assert not entries.findings()
    run(node.devices.classifier.set_seen_by({}))
    assert entries.findings()
    run(node.devices.classifier.set_seen_by({FAR: frozenset({"node-2"})}))
    assert not entries.findings()


def test_a_lun_that_a_rule_attaches_is_not_missed_between_its_uses(node):
    rule = replace(node.policy.rules[0], prepare=(PrepareStep(StepKind.ISCSI, ("iqn.2026.san",)),))
    node.policy = replace(node.policy, rules=(rule,))
    assert not found(node, "wwn-0x2222222222222222")
    assert found(node, "mpatha") and found(node, f"wwn-0x3{DIGITS}")
