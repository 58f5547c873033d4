# SPDX-License-Identifier: GPL-2.0-or-later
"""Disks that all nodes write: what policy generate, audit ready, doctor and policy promote say of them. And DRBD."""

from __future__ import annotations

import os
import time
from dataclasses import replace
from pathlib import Path

import pytest
from lab_day import answer, enforcer, log_of, records
from lab_machine import A, C, D, node_of_two, three_luns

from enforcer import settings
from enforcer.cli.doctor import disk_checks
from enforcer.cli.planning import this_node, written_by_all
from enforcer.cli.planning.objections import ObjectionCause, objections
from enforcer.cli.planning.survey import DiskSurvey
from enforcer.cli.planning.this_node import scan
from enforcer.policy import parse
from enforcer.policy.editing import generate
from enforcer.policy.engine import PolicyFacts, decide_guard
from enforcer.storage import disk_access, sysfs
from tools.rig import labels
from tools.rig.disks import Does, LabDisks
from tools.rig.machine import Machine, lv_uuid

SBD = b"SBD_SBD_\x02\xff"
ASM = b"\x01\x82\x01\x01".ljust(32, b"\0") + b"ORCLDISK"
ASM_LABEL = bytes(32) + b"ORCLDISKDATA1"  # of ASMLib or the filter driver, before the disk joins a group
ENVELOPE = ("schema", "id", "time", "node", "boot_id", "prev")
ON = 'on = ["mount", "swap", "write-open", "dm-load", "loop"]'


def rule(name, mode, mask):
    return f'[[rule]]\nid = "{name}"\nmode = "{mode}"\n{ON}\nmatch = {{ device = "{mask}" }}\n'


class Node(Machine):
    """Commands that run in the test find this machine's disks, and its policy."""

    def __init__(self, root, monkeypatch):
        super().__init__(root)
        self.disks = LabDisks(root)
        self.socket = root / "nobody"
        self.system = ""
        self.write("etc/fstab", "")
        self.policy("")
        chosen = settings.Settings()
        chosen = replace(chosen, paths=replace(chosen.paths, policy_dirs=(str(root / "policy.d"),)))
        self.settings = replace(chosen, store=replace(chosen.store, kind=settings.StoreKind.ETCD))
        monkeypatch.setattr(settings, "load", lambda *_, **__: self.settings)
        monkeypatch.setattr(this_node, "scan", lambda _: self.look())
        monkeypatch.setattr(disk_access, "DiskAccess", lambda **_: self.disks)

    def look(self):
        node = scan(self.socket, self.root)
        return replace(
            node, devices=tuple(replace(x, system="holds /" * (x.name == self.system)) for x in node.devices)
        )

    def head(self, name, data):
        self.disks.write(self.number(name), 0, data)

    def policy(self, text):
        self.write("policy.d/10-site.toml", text)
        (self.root / "policy.d/10-site.toml").chmod(0o644)

    def generate(self):
        survey = DiskSurvey(self.look(), bytes, self.disks)
        return generate.policy_text(survey.groups, survey.left_out), survey.warnings

    def unguarded(self):
        """After a trial of 0.6.0: all generated rules enforce, and [defaults] is gone."""
        text = self.generate()[0].replace(generate.LENIENT_DEFAULTS, "").replace('mode  = "audit"', 'mode = "enforce"')
        policy, shared = parse.parse(text), PolicyFacts(frozenset({"node-2"}))
        return {each.name for each in self.look().devices if not decide_guard(policy, each, shared).guarded}

    def doctor(self):
        return disk_checks.check(None, self.socket)

    def log(self, *more):
        """The rule "san" has permitted one use of sdc1."""
        permit = next(each for each in records() if each.get("effect") == "permit" and each.get("token"))
        permit = {**permit, "rule": "san", "seq": 1, "device": {"name": "sdc1", "resources": [f"{C}/p1"]}}
        notes = [{**{key: permit[key] for key in ENVELOPE}, "seq": 2, **x} for x in more]
        return "--file", log_of([permit, *notes], self.root / "log")


@pytest.fixture
def node(tmp_path, monkeypatch):
    made = three_luns(Node(tmp_path, monkeypatch))
    made.dm(0, "mpatha", f"mpath-3{A[6:]}", "sda", "sdb")
    made.dm(1, "mpatha-part2", f"part2-mpath-3{A[6:]}", "dm-0")
    return made


@pytest.mark.parametrize("file", ["etc/default/sbd", "etc/sysconfig/sbd"])
@pytest.mark.parametrize(
    ("paths", "unguarded"),
    [
        (f"/dev/disk/by-id/scsi-3{C[6:]}", "sdc sdc1"),
        (f"/dev/disk/by-id/{C}-part1;/dev//sdd1", "sdc1 sdd1"),
        ("/dev/mapper/mpatha", "sda sdb sda1 sda2 dm-0 dm-1"),
        ("/dev/mapper/mpatha-part2", "sda2 dm-1"),
        (f"/dev/disk/by-id/dm-uuid-part2-mpath-3{A[6:]}", "sda2 dm-1"),
    ],
)
def test_a_generated_policy_exempts_the_devices_of_sbd_and_no_others(node, file, paths, unguarded):
    assert node.unguarded() == set()
    node.write(file, f'# fencing\nSBD_DEVICE="{paths}"\n')
    assert node.unguarded() == set(unguarded.split())
    assert f"is a disk of SBD (/{file}:2)" in node.generate()[0]


def test_what_else_the_exemption_fits_is_reported(node):
    node.write("etc/default/sbd", "SBD_DEVICE=/dev/sdc;/dev/sdd1")
    node.write("etc/fstab", "/dev/sdc1 /srv ext4")
    text, warnings = node.generate()
    assert "# it also leaves sdc1 unguarded" in text
    assert "sdc1 is in fstab for /srv" in warnings[0] and "out of [lost]" in warnings[1]


def test_a_volume_of_sbd_takes_no_other_volume_with_it(node):
    node.dm(2, "vg-sbd", lv_uuid("s"), "sdd1")
    node.dm(3, "vg-data", lv_uuid("d"), "sdd1")
    node.write("etc/default/sbd", "SBD_DEVICE=/dev/vg/sbd")
    assert node.unguarded() == {"dm-2"}


def test_an_absent_device_is_exempt_if_its_path_identifies_the_lun_and_is_warned_of_otherwise(node):
    node.write("etc/default/sbd", "SBD_DEVICE=/dev/disk/by-id/scsi-35000c50015ea71ac-part1;/dev/mapper/away")
    text, (warning,) = node.generate()
    first = parse.parse(text).rules[0]
    assert (first.mode, first.match.device) == ("off", ("wwn-0x5000c50015ea71ac/p1",))
    assert warning.startswith("/etc/default/sbd:1: /dev/mapper/away is not an attached disk")


def test_settings_that_name_a_mounted_disk_without_a_header_exempt_nothing(node):
    node.write("etc/default/sbd", "SBD_DEVICE=/dev/sdc1")
    node.head("sdc1", b"other")
    assert "sdc1 has no header of SBD" in node.generate()[1][0] and node.unguarded() == {"sdc1"}
    node.mountinfo("23 22 8:33 / /srv rw - xfs /dev/sdc1 rw\n")
    assert "is mounted" in node.generate()[1][0] and node.unguarded() == set()


@pytest.mark.parametrize(
    ("name", "head"),
    [
        ("sdc1", labels.lvm_head({})),
        ("sdc1", labels.ext4_head(b"u")),
        ("sdc1", bytes(labels.MBR_AT) + labels.mbr((2048, 2048))),
        ("sdc1", bytes(labels.MD_AT) + labels.md_label(b"u" * 16)),
        ("sdc1", ASM),
        ("sdc", b"only the kernel knows its partition"),
    ],
    ids=["LVM", "filesystem", "table", "pool", "ASM", "partitions"],
)
def test_settings_that_name_a_disk_with_other_data_exempt_nothing(node, name, head):
    node.write("etc/default/sbd", f"SBD_DEVICE=/dev/{name}")
    node.head(name, head)
    assert node.unguarded() == set()
    said = enforcer("policy", "generate")
    assert f"# WARNING: /etc/default/sbd:1: {name} has no header of SBD and " in said.out
    assert "No rule: /etc/default/sbd" not in said.out and "not taken for a disk of SBD" in said.err


def test_a_blank_disk_of_sbd_stays_exempt_with_the_warning_at_its_rule(node):
    node.write("etc/default/sbd", "SBD_DEVICE=/dev/sdc1")
    node.head("sdc1", b"")
    (paragraph,) = [part for part in enforcer("policy", "generate").out.split("\n\n") if "no header" in part]
    assert paragraph.startswith("# WARNING: /etc/default/sbd:1: sdc1 has no header") and 'mode  = "off"' in paragraph


def test_a_disk_that_would_queue_a_read_is_not_opened_and_is_named(node):
    node.write("etc/pve/storage.cfg", "lvm: san\n\tvgname vg\n\tshared 1\n")
    node.policy(rule("san", "enforce", C))
    node.head("sdc", SBD)
    Path(sysfs.link_of(node.root, node.number("sdc")), "device/state").write_text("blocked\n")
    assert "sdc has no live path" in node.doctor()[0].sentence
    assert "a volume group on sdc, if any: its label is unreadable: sdc has no live path" in node.generate()[0]
    assert node.number("sdc") not in node.disks.were_opened


@pytest.mark.parametrize(("head", "program"), [(SBD, "SBD"), (ASM, "Oracle ASM"), (ASM_LABEL, "Oracle ASM")])
@pytest.mark.parametrize("name", ["sdc", "sdc1", "dm-0"])
def test_a_header_alone_exempts_nothing_and_gets_a_warning(node, name, head, program):
    node.head(name, head)
    said = enforcer("policy", "generate")
    assert {each.mode for each in parse.parse(said.out).rules} == {"audit"}
    assert f"# WARNING: {name} has a header of {program}" in said.out and f"warning: {name} has a header" in said.err
    assert len(answer("policy", "generate")["warnings"]) == 1


@pytest.mark.parametrize("head", [bytes(32) + b"ORCLCLRD", b"\0" + SBD, b"ORCLDISK"])
def test_a_cleared_label_or_a_tag_elsewhere_is_no_header(node, head):
    node.head("sdc", head)
    assert node.generate()[1] == []


def test_headers_are_only_read_and_a_silent_disk_is_named_in_time(node, monkeypatch):
    monkeypatch.setattr(written_by_all, "_READ_TIMEOUT_S", 0.5)
    flags, opened = set(), node.disks.opened
    monkeypatch.setattr(node.disks, "opened", lambda dev, how: flags.add(how) or opened(dev, how))
    for name in ("sdc", "sdd"):
        node.head(name, SBD)
    answers = node.disks.hang(Does.READ, node.number("sdc"))
    began = time.monotonic()
    search = written_by_all.search(node.look(), node.disks)
    took_s = time.monotonic() - began
    answers.set()
    assert [each.device.name for each in search.found] == ["sdd"] and took_s < 5
    assert search.warnings == [
        "sdc could not be searched for a header of SBD, Oracle ASM, GPFS or sanlock: no answer in time"
    ]
    assert flags == {os.O_RDONLY | os.O_DIRECT} and node.number("sda") not in node.disks.were_opened


def by_settings(node, _daemon):
    node.write("etc/default/sbd", "SBD_DEVICE=/dev/sdc1")
    return ObjectionCause.SETTINGS


def by_header(node, _daemon):
    node.head("sdc1", ASM)
    return ObjectionCause.HEADER


def by_conflict(node, daemon):
    conflict = {"resource": f"{C}/p1", "node": "node-2", "holders": ["node-1"]}
    daemon.replies = {"status": {"node": "node-1"}, "who": {"conflicts": [conflict]}}
    node.socket = daemon.path
    return ObjectionCause.CONFLICT


def by_the_status_alone(node, daemon):
    daemon.replies = {"status": {"conflicts": [{"subject": f"{C}/p1", "message": "sdc1 is in use here"}]}, "who": {}}
    node.socket = daemon.path
    return ObjectionCause.CONFLICT


@pytest.mark.parametrize("evidence", [by_settings, by_header, by_conflict, by_the_status_alone])
def test_ready_and_doctor_object_and_promote_warns_until_an_earlier_rule_is_off(node, daemon, evidence):
    node.policy(rule("san", "audit", C) + rule("other", "audit", D))
    assert enforcer("audit", "ready", "san", *node.log()).code == 0 and node.doctor() == []
    cause = evidence(node, daemon)

    said = enforcer("audit", "ready", "san", *node.log())
    assert said.code == 1 and "No: sdc1" in said.out and "promote" not in said.out
    found = answer("audit", "ready", "san", *node.log())
    assert not found["ready"] and [each["cause"] for each in found["objections"]] == [cause]
    assert [(each.ok, bool(each.remedy)) for each in node.doctor()] == [(True, True)]

    where = ("--dir", node.root / "policy.d")
    assert answer("policy", "promote", "other", *where)["warnings"] == []
    said = enforcer("policy", "promote", "san", *where)
    assert said.code == 0 and "has mode enforce now" in said.out and "san should not enforce: sdc1" in said.err
    assert [(each.ok, bool(each.remedy)) for each in node.doctor()] == [(cause is ObjectionCause.HEADER, True)]

    node.policy(rule("all-write", "off", f"{C}/p1") + rule("san", "enforce", C))
    assert enforcer("audit", "ready", "san", *node.log()).code == 0 and node.doctor() == []


def test_ready_objects_to_a_rule_that_has_decided_nothing_or_that_only_the_log_has(node):
    by_settings(node, None)
    assert "No: sdc1 is a disk of SBD" in enforcer("audit", "ready", "san", *node.log()).out
    node.policy(rule("unused", "audit", C))
    assert "No: sdc1 is a disk of SBD" in enforcer("audit", "ready", "unused", *node.log()).out


@pytest.mark.parametrize("policy", ["", rule("san", "audit", C)])
@pytest.mark.parametrize(("resource", "ready"), [(f"{C}/p1", False), (C, False), (D, True)])
def test_a_conflict_in_the_log_counts_for_the_rules_of_its_disk(node, policy, resource, ready):
    node.policy(policy)
    log = node.log({"kind": "conflict", "reason": f"IN USE ON TWO NODES: {resource}: it is in use here"})
    found = answer("audit", "ready", "san", *log)
    assert found["ready"] is ready and found["unread"] == []


def test_a_disk_of_sbd_that_no_rule_names_is_held_against_the_default(node):
    by_settings(node, None)
    (found,) = objections(parse.parse(""), node.look()).found
    assert (found.rules, found.resources, found.enforced) == (("multi_attached",), (f"{C}/p1",), True)
    assert objections(parse.parse('[defaults]\nmulti_attached = "permit"'), node.look()).found == ()


def test_nobody_is_advised_to_switch_the_rule_of_sbd_on(node):
    by_settings(node, None)
    node.policy(node.generate()[0])
    said = enforcer("policy", "promote", "sbd", "--dir", node.root / "policy.d")
    assert said.code == 1 and "leave it off" in said.err
    assert "No: sdc1 is a disk of SBD" in enforcer("audit", "ready", "sbd", *node.log()).out


def test_each_command_names_settings_that_it_cannot_understand(node):
    node.write("etc/sysconfig/sbd", "\nSBD_DEVICE=$DISK\x1b[2J")
    node.policy(rule("san", "audit", C))
    for words in ("policy", "generate"), ("audit", "ready", "san", *node.log()), ("policy", "promote", "san"):
        said = enforcer("--socket", node.socket, *words)
        assert said.code == 0 and "/etc/sysconfig/sbd:2: $DISK" in said.out + said.err
        assert "\x1b" not in said.out + said.err
    assert "/etc/sysconfig/sbd:2" in node.doctor()[0].sentence


def test_a_drbd_volume_gets_the_same_rule_on_both_nodes_and_its_local_disk_gets_none(tmp_path, monkeypatch):
    texts = [node_of_two(Node(tmp_path / name, monkeypatch), name).generate()[0] for name in ("one", "two")]
    (paragraph,) = [part for part in texts[0].split("\n\n") if "drbd-r0_0" in part]
    assert 'device = ["drbd-r0_0"]' in paragraph and "keep this rule" in paragraph and "local" not in paragraph
    assert "# No rule: sdc: it holds this node's copy of drbd0" in texts[0]
    assert parse.parse(texts[0]).digest == parse.parse(texts[1]).digest


@pytest.mark.parametrize("below", [(), ("sda1",)], ids=["diskless", "beside the system"])
def test_a_drbd_volume_keeps_its_rule_without_a_disk_of_its_own(tmp_path, monkeypatch, below):
    node = node_of_two(Node(tmp_path, monkeypatch), "one")
    node.part("sda", 1, "8:1")
    node.restack("drbd0", *below)
    node.system = "sda"
    (paragraph,) = [part for part in node.generate()[0].split("\n\n") if "drbd-r0_0" in part]
    assert "keep this rule" in paragraph and "local" not in paragraph


def test_a_shared_disk_below_drbd_keeps_its_own_rule_and_a_hint_on_starting_under_it(node):
    node.virtual("drbd0", "147:0")
    node.stack("drbd0", "sdc")
    (paragraph,) = [part for part in node.generate()[0].split("\n\n") if C in part]
    assert paragraph.startswith("# WARNING: sdc holds") and "hold sdc open for writing while drbdadm up" in paragraph


@pytest.mark.parametrize("seen", [False, True])
@pytest.mark.parametrize("below", ["sdc1", "dm-2"])
def test_a_local_disk_with_drbd_on_a_part_gets_a_rule_only_if_another_node_sees_it(tmp_path, monkeypatch, below, seen):
    node = node_of_two(Node(tmp_path, monkeypatch), "one")
    node.part("sdc", 1, "8:33")
    node.dm(2, "vg-r0", lv_uuid("d"), "sdc1")
    node.restack("drbd0", below)
    here = node.look()
    devices = {each.name: each for each in here.devices}
    here = replace(here, seen={devices["sdc"].resources[0].lun: frozenset({"node-2"} if seen else ())})
    survey = DiskSurvey(here, bytes, node.disks)
    text = generate.policy_text(survey.groups, survey.left_out)
    policy = parse.parse(text)
    assert decide_guard(policy, devices["drbd0"]).guarded and decide_guard(policy, devices[below]).guarded is seen
    assert (f"# WARNING: {below} holds this node's copy of drbd0" in text) is seen
    assert ("# No rule: sdc: it holds this node's copy of drbd0" in text) is not seen
