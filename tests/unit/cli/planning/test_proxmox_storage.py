# SPDX-License-Identifier: GPL-2.0-or-later
"""The storage.cfg of Proxmox, and the rules that policy generate makes of it."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from enforcer.cli.planning.proxmox_storage import SharedLvmStorage, SkippedStorage, parse
from enforcer.cli.planning.survey import DiskSurvey
from enforcer.cli.planning.this_node import scan
from enforcer.model.disks.resource import DevNum
from enforcer.policy.editing import generate
from enforcer.policy.parse import parse as parse_policy
from tools.rig.disks import Does, LabDisks
from tools.rig.labels import lvm_head
from tools.rig.machine import Machine, lv_uuid, naa, page83

SAN = "lvm: san\n\tvgname guests\n\tshared 1\n"
FILE = "etc/pve/storage.cfg"
SDA, SDB, SDC = (DevNum(8, minor) for minor in (0, 16, 32))
A, B, C = (f"wwn-0x5000c50015ea71a{end}" for end in "abc")


@pytest.mark.parametrize(
    ("text", "line", "why"),
    [
        (SAN.replace("1", "0"), 1, "san is not shared"),
        (SAN.replace("shared", "#shared"), 1, "san is not shared"),
        (SAN + "\tdisable\n", 1, "san is disabled"),
        (SAN.replace("lvm", "lvmthin"), 1, "thin pool"),
        (SAN.replace("vgname", "vg"), 1, "no vgname"),
        (SAN.replace("guests", "*"), 2, "not a volume group name"),
        (SAN.replace("guests", ""), 2, "not a volume group name"),
        (SAN.replace("1", "yes"), 3, "0 or 1"),
        (SAN + "\tvgname other", 4, "two values"),
        (SAN + "disable", 4, "not indented"),
        (SAN.replace(":", ""), 1, "TYPE: NAME"),
        ("dir: local\n\n\tshared 1", 3, "TYPE: NAME"),
    ],
)
def test_what_is_left_out_has_its_line_and_spares_the_next_storage(text, line, why):
    first, second = parse(f"{text}\n\n{SAN}".encode())
    assert isinstance(first, SkippedStorage) and first.line == line and why in first.why
    assert isinstance(second, SharedLvmStorage)


@seed(1)
@given(st.lists(st.from_regex(r"[a-z][a-z0-9_.+-]{0,8}", fullmatch=True), min_size=1, max_size=5), st.randoms())
def test_the_layout_of_a_file_changes_nothing(groups, random):
    lines, expected = [], []
    for group in groups:
        gap = random.choice([" ", "\t", " \t "])
        lines.append(f"{random.choice(['lvm', 'LVM'])}:{gap}s-{group}")
        expected.append(SharedLvmStorage(len(lines), f"s-{group}", group))
        body = [f"vgname{gap}{group}", random.choice(["shared", "shared 1"]), "disable 0", "content images", ""]
        for each in random.sample(body, len(body)):
            lines += random.choice([[], ["#lvm: old"], ["\t# disable \u2028 é"]])
            lines.append(gap + each + random.choice(["", gap]))
        lines += random.choice([[], [""], ["", "dir: other", "\tdisable", ""]])
    text = random.choice(["", "\ufeff"]) + random.choice(["\n", "\r\n"]).join(lines)
    assert list(parse(text.encode())) == expected


@seed(1)
@given(st.binary(), st.integers(0, len(SAN)))
def test_any_bytes_give_lines_of_the_file(noise, at):
    data = SAN[:at].encode() + noise + SAN[at:].encode()
    assert all(1 <= each.line <= data.count(b"\n") + 1 for each in parse(data))


class Node(Machine):
    """The group guests is on sda and sdb, and another one on sdc."""

    def __init__(self, root):
        super().__init__(root)
        self.disks = LabDisks()
        for end, dev, group in (("a", SDA, "guests"), ("b", SDB, "guests"), ("c", SDC, "other")):
            self.scsi(f"sd{end}", str(dev), wire=f"rport-{dev.minor}:0-1", vpd83=page83(naa(f"5000c50015ea71a{end}")))
            self.label(dev, group)
        self.write("etc/fstab", "")
        self.write(FILE, SAN)

    def label(self, dev, group):
        self.disks.write(dev, 0, lvm_head({}, group=group))

    def generate(self, system=""):
        node = scan(self.root / "nobody", self.root)
        devices = tuple(replace(each, system="holds /" * (each.name == system)) for each in node.devices)
        survey = DiskSurvey(replace(node, devices=devices), bytes, self.disks)
        parse_policy(text := generate.policy_text(survey.groups, survey.left_out))
        return [group.masks for group in survey.groups], text


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


@pytest.mark.parametrize("active", [False, True])
def test_all_luns_of_the_group_are_in_one_rule(node, active):
    if active:
        node.dm(0, "guests-a", lv_uuid("a"), "sda")
    rules, text = node.generate()
    assert rules == [{"vg:guests", A, B}, {C}]
    assert f"# shared storage san of Proxmox (/{FILE}:1)" in text and "No rule" not in text


def test_labels_are_read_on_partitions_and_multipath_maps_but_not_on_paths(node):
    node.label(node.dm(0, "mpatha", "mpath-35000c50015ea71aa", "sda"), "guests")
    node.disks.fail(Does.MARKS, SDA)
    node.part("sdc", 1, "8:33")
    node.label(DevNum(8, 33), "guests")
    rules, text = node.generate()
    assert rules == [{"vg:guests", A, B, C}] and "No rule" not in text


@pytest.mark.thorough
def test_disks_that_hang_fail_or_are_damaged_are_named(node, monkeypatch):
    monkeypatch.setattr("enforcer.cli.planning.survey._READ_TIMEOUT_S", 1.0)
    node.disks.fail(Does.MARKS, SDA)
    node.disks.write(SDB, 4096, b"damage")
    answers = node.disks.hang(Does.MARKS, SDC)
    rules, text = node.generate()
    answers.set()
    assert rules == [{"vg:guests"}, {A}, {B}, {C}] and "add its LUNs" in text
    for name, why in (("sda", "Input/output error"), ("sdb", "a metadata area"), ("sdc", "no answer in time")):
        assert f"{name}, if any: its label is unreadable: {why}" in text


def test_a_group_on_the_system_disk_gets_no_rule(node):
    node.write(FILE, SAN.replace("guests", "other"))
    rules, text = node.generate(system="sdc")
    assert rules == [{A}, {B}] and "storage san is on sdc: the system itself" in text


def test_a_disabled_storage_and_an_unreadable_file_get_no_rule_and_say_why(node):
    node.write(FILE, f"\n{SAN}\tdisable\n")
    assert f"No rule: /{FILE}:2: storage san is disabled" in node.generate()[1]
    (node.root / FILE).unlink()
    assert FILE not in node.generate()[1]
    (node.root / FILE).mkdir()
    assert f"No rule: /{FILE}: Is a directory" in node.generate()[1]
