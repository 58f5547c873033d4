# SPDX-License-Identifier: GPL-2.0-or-later
"""policy promote --all, on made-up machines."""

from __future__ import annotations

import errno
import glob
import json
import tomllib
from dataclasses import replace
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st
from lab_day import enforcer, fits, log_of, records
from lab_machine import A, C, D, node_of_two, three_luns

from enforcer.cli.planning import policy_trials
from enforcer.cli.planning.sharing import LunSharing
from enforcer.cli.planning.survey import DiskSurvey
from enforcer.linux.files import atomic_file
from enforcer.policy import parse
from enforcer.policy.editing import generate
from enforcer.policy.editing.generated import PolicyFile
from enforcer.policy.engine import PolicyFacts, decide_guard
from enforcer.settings import StoreKind, ViewKind
from tests.unit.cli.planning.test_written_by_all import ASM, SBD, Node, rule
from tools.rig import labels
from tools.rig.machine import lv_uuid, naa, page83

E = "wwn-0x6" + "e" * 31
LEASING = parse.parse(generate.LEASE_DEFAULTS).defaults
PERMIT = next(each for each in records() if each.get("effect") == "permit" and each.get("token"))
REFUSAL = next(each for each in records() if each.get("effect") == "would-refuse" and each.get("holder"))


class Site(Node):
    """A node whose daemon reloads, and whose neighbour reports these LUNs."""

    def __init__(self, root, monkeypatch, daemon):
        super().__init__(root, monkeypatch)
        monkeypatch.setattr(policy_trials, "DiskSurvey", partial(DiskSurvey, configuration=bytes))
        self.daemon = daemon
        self.socket = daemon.path
        self.file = root / "policy.d/10-site.toml"
        self.settings = replace(self.settings, paths=replace(self.settings.paths, log_dir=str(root)))
        self.logged({})
        self.reported(A, C, D)
        daemon.replies = _Replies(self, daemon.replies)

    def reported(self, *luns):
        self.daemon.replies["status"] = {"node": "node-1"}
        self.daemon.replies["who"] = {"node": "node-1", "nodes": [{"node": "node-2", "live": True, "luns": luns}]}

    def logged(self, *changes):
        return log_of([{**PERMIT, "seq": at, **each} for at, each in enumerate(changes, 1)], self.root / "audit.jsonl")

    def set_up(self):
        self.policy(self.generate()[0])
        return self

    def installed(self):
        return parse.load([self.root / "policy.d"])

    def run(self, *words):
        return enforcer("--socket", self.socket, "policy", *words)

    def promote(self, *words):
        said = self.run("promote", "--all", "--json", *words)
        fits(found := json.loads(said.out), "policy-promote-all")
        assert (said.code == 0) == found["ok"]
        return found

    def skipped(self, *words):
        return {each["rule"]: each["reason"] for each in self.promote(*words)["skipped"]}

    def enforced(self):
        """The devices that a rule enforces on."""
        policy = self.installed()
        entries = {
            each.name: decide_guard(policy, each, PolicyFacts(frozenset({"node-2"}))) for each in self.look().devices
        }
        return {name for name, each in entries.items() if each.guarded and each.rule and not each.audit}

    def add_lun(self):
        self.scsi("sde", "8:64", wire="rport-3:0-1", vpd83=page83(naa(E[6:])))
        self.reported(A, C, D, E)

    def add_rules(self):
        rules = self.run("generate", "--new").out
        self.policy(self.file.read_text() + rules)
        return parse.parse(rules).rules


class _Replies(dict):
    def __init__(self, site, replies):
        super().__init__(replies)
        self._site = site

    def get(self, verb):
        if verb == "policy-reload" and verb not in self:
            return {"generation": 2, "digest": self._site.installed().digest}
        return super().get(verb)


def refusal(lun, **more):
    device = {"name": "sdx", "resources": [lun]}
    kept = {key: value for key, value in REFUSAL.items() if key not in ("seq", "node", "boot_id", "time")}
    return {**kept, "rule": lun, "device": device, "holder": {**REFUSAL["holder"], "resource": lun}, **more}


@pytest.fixture
def node(tmp_path, monkeypatch, daemon):
    return three_luns(Site(tmp_path / "one", monkeypatch, daemon))


def test_one_command_enforces_on_a_standby_and_a_second_run_changes_nothing(node):
    found = node.set_up().promote()
    assert (found["promoted"], found["defaults_ended"], found["in_force"]) == ([A, C, D], True, True)
    assert node.enforced() == {each.name for each in node.look().devices}
    assert node.installed().defaults == LEASING and found["differing"] == ["node-2"]
    text = node.file.read_text()
    again = node.promote()
    assert (again["ok"], again["files"], node.file.read_text()) == (True, [], text)


def test_nodes_that_differ_in_all_but_their_shared_disks_end_with_one_digest(node, tmp_path, monkeypatch):
    node.dm(0, "mpatha", f"mpath-3{A[6:]}", "sda", "sdb")
    node.dm(1, "vg-pg", lv_uuid("p"), "sdc1", "sdd1")
    node.plain("vda", "254:0", serial="shared")
    node.plain("vdb", "254:16", "pci0/virtio2", serial="scratch-1")
    node.write("etc/fstab", "/dev/mapper/mpatha /srv/web xfs x-enforcer\n/dev/vg/pg /srv/db xfs x-enforcer\n")
    node.set_up().add_lun()
    node.reported(A, C, D, E, "virtio-shared", "virtio-scratch-2")
    first = node.promote()
    assert first["ok"] and (first["added"], first["removed"]) == ([E], ["virtio-scratch-1"])
    assert {"dm-1", "vda", "sde"} < node.enforced() and "vdb" not in node.enforced()

    standby = Site(tmp_path / "two", monkeypatch, node.daemon)
    for number, lun in enumerate((E, D, C, A)):
        standby.scsi(f"sd{'pqrs'[number]}", f"65:{number * 16}", wire="rport-1:0-1", vpd83=page83(naa(lun[6:])))
    standby.head("sdq", labels.lvm_head({0: 0}))
    standby.plain("vdc", "254:32", serial="shared")
    standby.plain("vdd", "254:48", "pci0/virtio2", serial="scratch-2")
    standby.write("etc/fstab", "/dev/vg/pg /srv/db xfs noauto\n")
    standby.reported(A, C, D, E, "virtio-shared", "virtio-scratch-1")
    second = standby.set_up().promote()
    assert second["ok"] and second["digest"] == first["digest"] and second["promoted"] != first["promoted"]


def test_a_rule_that_would_have_refused_is_named_and_keeps_the_defaults(node):
    node.set_up().logged({}, refusal(C))
    said = node.run("promote", "--all")
    assert said.code == 1 and f"{C}: skipped: it would have refused 1 request" in said.out
    assert "sdc" not in node.enforced() and {"sda", "sdd"} < node.enforced()
    assert generate.LENIENT_DEFAULTS in node.file.read_text()
    assert "policy-reload" in [each["verb"] for each in node.daemon.requests]
    assert node.promote("--since", "2200-01-01")["defaults_ended"] and "sdc" in node.enforced()


def test_a_refusal_under_another_name_of_the_rule_counts_for_its_disk(node):
    node.set_up().logged(refusal(f"{C}/p1", rule="renamed"))
    assert node.skipped() == {C: "would-refuse"}


def test_a_volume_that_a_standby_has_run_across_two_generated_rules_holds_nothing_up(node):
    node.set_up().dm(1, "vg-pg", lv_uuid("p"), "sdc1", "sdd1")
    device = {"name": "dm-1", "resources": [f"{C}/p1/lv-p", f"{D}/p1/lv-p"]}
    node.logged(refusal(C, rule="", default="multi_attached", device=device))
    assert node.promote()["ok"] and "dm-1" in node.enforced()


def test_a_disk_of_the_system_that_another_node_sees_is_left_to_the_default(node):
    node.system = "sdc1"
    assert node.set_up().promote()["ok"] and "sdc" not in node.enforced()


def test_the_policy_of_an_enforcing_set_up_is_promoted_without_a_change(node):
    node.policy(generate.LEASE_DEFAULTS)
    found = node.promote()
    assert (found["ok"], found["files"], found["warnings"]) == (True, [], [])


def test_a_disk_that_all_nodes_write_is_skipped_until_it_is_off(node):
    node.head("sdc", SBD)
    node.write("etc/default/sbd", "SBD_DEVICE=/dev/sdc\n")
    node.head("sdd", ASM)
    assert node.set_up().skipped() == {D: "written-by-all"}
    node.write("policy.d/05-asm.toml", rule("asm", "off", D))
    found = node.promote()
    assert found["ok"] and found["off"] == ["asm", "sbd"] and node.enforced() == {"sda", "sdb", "sda1", "sda2"}


def test_a_disk_in_use_on_two_nodes_is_skipped(node):
    node.daemon.replies["who"]["conflicts"] = [{"resource": f"{D}/p1", "node": "node-1", "holders": ["node-2"]}]
    assert node.set_up().skipped() == {D: "conflict"}


@pytest.mark.parametrize("wire", ["host5/port-5:0/end_device-5:0", "ata1/host1"])
def test_a_disk_that_looks_local_waits_for_the_second_node(node, wire):
    node.scsi("sde", "8:64", wire=wire, vpd83=page83(naa(E[6:])))
    node.set_up().reported()
    assert node.skipped() == {E: "local"} and "sde" not in node.enforced()
    node.reported(A, C, D, E)
    assert node.promote()["ok"] and "sde" in node.enforced()


@pytest.mark.parametrize("mask", ["*", "vg:vg"])
def test_a_written_rule_that_fits_a_local_disk_is_skipped(node, mask):
    node.plain("vda", "254:0", serial="scratch")
    node.head("vda", labels.lvm_head({0: 0}))
    node.policy(text := rule("mine", "audit", mask))
    assert node.skipped() == {"mine": "local"} and node.file.read_text() == text


def test_dropping_the_rule_of_a_local_disk_does_not_leave_it_to_a_later_one(node):
    node.plain("vda", "254:0", serial="scratch")
    node.set_up().write("policy.d/50-all.toml", rule("all", "enforce", "*"))
    assert node.skipped() == {"[defaults]": "local"} and "vda" not in node.enforced()


def test_a_drbd_volume_is_shared_and_its_local_copy_is_not(tmp_path, monkeypatch, daemon):
    node = node_of_two(Site(tmp_path, monkeypatch, daemon), "copy-1")
    assert node.set_up().promote()["ok"] and node.enforced() == {"drbd0"}


def test_a_generated_rule_whose_disk_is_away_is_neither_enforced_nor_dropped(node):
    node.write("etc/fstab", "/dev/away/data /srv xfs noauto\n")
    node.set_up().remove("sdd")
    node.reported(A, C)
    assert node.skipped() == {D: "no-disk", "vg-away": "no-disk"}


@pytest.mark.parametrize("is_added", [True, False])
@pytest.mark.parametrize(("trouble", "reason"), [("header", "written-by-all"), ("log", "would-refuse")])
def test_the_defaults_stay_if_their_end_would_harm_a_lun_without_a_rule(node, trouble, reason, is_added):
    node.set_up().add_lun()
    node.write("policy.d/50-mine.toml", "" if is_added else rule("mine", "off", "vg:mine"))
    if trouble == "header":
        node.head("sde", ASM)
    else:
        node.logged(refusal(E, rule="", default="multi_attached"))
    assert node.skipped() == {"[defaults]": reason}
    assert generate.LENIENT_DEFAULTS in node.file.read_text() and "sde" not in node.enforced() > set()


def extend_an_enforced_group(node):
    node.dm(1, "vg-pg", lv_uuid("p"), "sdc1")
    parts = node.generate()[0].replace(generate.LENIENT_DEFAULTS, "").split("[[rule]]")
    node.policy("[[rule]]".join(x.replace('"audit"', '"enforce"') if '"vg:' in x else x for x in parts))
    node.add_lun()
    node.dm(2, "vg-new", lv_uuid("q"), "sde")
    assert "dm-2" in node.enforced()


def test_the_joined_rule_has_the_lun_that_an_enforced_group_has_gained(node):
    extend_an_enforced_group(node)
    assert node.promote()["joined"] and "dm-2" in node.enforced()


def test_rules_are_not_joined_if_a_leased_volume_would_lose_its_rule(node, monkeypatch):
    extend_an_enforced_group(node)
    monkeypatch.setattr(LunSharing, "luns_of_groups", lambda *_: set())
    assert node.skipped() == {"[defaults]": "no-rule"} and "dm-2" in node.enforced()


def test_a_lun_that_sqlite_would_refuse_is_skipped(node):
    node.settings = replace(node.settings, store=replace(node.settings.store, kind=StoreKind.SQLITE))
    node.reported()
    node.policy(rule("san", "audit", A) + rule("mine", "audit", C) + "multi_attached = false\n")
    found = node.promote()
    (skipped,) = found["skipped"]
    assert (skipped["rule"], skipped["reason"], found["promoted"]) == ("san", "local-store", ["mine"])
    assert "enforcer setup --etcd" in skipped["remedy"]
    node.settings = replace(node.settings, cluster=replace(node.settings.cluster, view=ViewKind.PACEMAKER))
    assert node.promote()["promoted"] == ["san"]


def test_a_disk_that_the_next_boot_would_be_refused_is_skipped(node):
    node.set_up().write("etc/fstab", "# ours\n/dev/sdc1 /srv xfs defaults\n")
    (skipped,) = node.promote()["skipped"]
    assert (skipped["rule"], skipped["reason"]) == (C, "fstab") and "sdc1" not in node.enforced()
    assert "x-enforcer to /etc/fstab:2" in skipped["remedy"]


def test_a_lun_without_a_rule_is_not_added_if_the_next_boot_would_be_refused_it(node):
    node.set_up().add_lun()
    node.write("etc/fstab", "/dev/sde /srv xfs defaults\n")
    assert node.skipped() == {"[defaults]": "fstab"} and "sde" not in node.enforced()


@pytest.mark.parametrize("option", ["noauto", "x-enforcer", "nofail"])
def test_a_line_that_cannot_fail_the_boot_holds_nothing_up(node, option):
    node.set_up().write("etc/fstab", f"/dev/sdc1 /srv xfs {option}\n")
    found = node.promote()
    assert found["ok"] and any("/etc/fstab:1" in each for each in found["warnings"]) == (option == "nofail")


MOUNT_UNIT = "[Mount]\nWhat = /dev/sdc1\nWhere=/srv\n"


@pytest.mark.parametrize(
    ("files", "remedy"),
    [
        ({"crypttab": "db /dev/sdc1 none luks"}, "x-enforcer to /etc/crypttab:1"),
        ({"crypttab": "db /dev/sdc1 none noauto", "fstab": "/dev/mapper/db /srv xfs x-enforcer"}, "/etc/crypttab:1"),
        ({"fstab": "/dev/sdc1 none swap x-enforcer"}, "cannot wait, because swap starts before the network"),
        ({"fstab": "/dev/sdc1 /srv xfs x-enforcer,x-initrd.mount"}, "/etc/fstab:1 cannot wait"),
        (
            {"systemd/system/srv.mount": MOUNT_UNIT, "systemd/system/local-fs.target.requires/srv.mount": ""},
            "replace /etc/systemd/system/srv.mount by a line of /etc/fstab",
        ),
        (
            {
                "systemd/system/srv.mount": f"[Unit]\n#Requires=enforcer-prepare@srv.service\n{MOUNT_UNIT}",
                "systemd/system/local-fs.target.requires/srv.mount": "",
            },
            "replace /etc/systemd/system/srv.mount",
        ),
        (
            {
                "systemd/system/srv.mount": MOUNT_UNIT.replace("/dev/sdc1", "/dev/old"),
                "systemd/system/srv.mount.d/override.conf": "[Mount]\r\nWhat=/dev/sdc1\r\n",
                "systemd/system/local-fs.target.requires/srv.mount": "",
            },
            "replace /etc/systemd/system/srv.mount",
        ),
    ],
)
def test_each_kind_of_use_of_a_disk_before_the_store_answers_holds_its_rule_up(node, files, remedy):
    node.set_up()
    for name, text in files.items():
        node.write(f"etc/{name}", text)
    (skipped,) = node.promote()["skipped"]
    assert (skipped["rule"], skipped["reason"]) == (C, "fstab") and remedy in skipped["remedy"]


@pytest.mark.parametrize(
    ("files", "warns"),
    [
        ({"crypttab": "db /dev/sdc1 none x-enforcer", "fstab": "/dev/mapper/db /srv xfs defaults"}, False),
        ({"crypttab": "db /dev/sdc1 none noauto", "fstab": "/dev/mapper/db /srv xfs noauto"}, False),
        ({"fstab": "/dev/sdc1 /srv xfs x-enforcer\n/dev/sdd1 /srv/log xfs defaults"}, False),
        ({"systemd/system/srv.mount": MOUNT_UNIT}, False),
        ({"crypttab": "db /dev/sdc1 none nofail"}, True),
        ({"systemd/system/srv.mount": MOUNT_UNIT, "systemd/system/multi-user.target.wants/srv.mount": ""}, True),
        ({"systemd/system/srv.mount": MOUNT_UNIT, "systemd/system/db.service.requires/srv.mount": ""}, True),
    ],
)
def test_a_use_that_waits_or_that_the_boot_does_not_need_holds_nothing_up(node, files, warns):
    node.set_up()
    for name, text in files.items():
        node.write(f"etc/{name}", text)
    found = node.promote()
    assert found["ok"] and any("the next boot" in each for each in found["warnings"]) == warns


def test_an_enabled_unit_of_a_package_holds_its_rule_up(node):
    node.set_up().write("usr/lib/systemd/system/srv.mount", MOUNT_UNIT)
    link = node.root / "etc/systemd/system/local-fs.target.requires/srv.mount"
    link.parent.mkdir(parents=True)
    link.symlink_to("/usr/lib/systemd/system/srv.mount")
    (skipped,) = node.promote()["skipped"]
    assert "replace /usr/lib/systemd/system/srv.mount" in skipped["remedy"]


def test_nothing_is_promoted_if_the_daemon_falls_silent_after_its_first_answer(node):
    before = node.set_up().file.read_text()
    del node.daemon.replies["status"]
    said = node.run("promote", "--all")
    assert said.code == 1 and "nothing is promoted" in said.err and node.file.read_text() == before


def test_new_rules_come_with_a_warning_if_the_daemon_does_not_answer(node):
    assert "does not answer" not in node.set_up().run("generate", "--new").err
    del node.daemon.replies["status"]
    assert "a shared disk may look local" in node.run("generate", "--new").err


def test_an_unreadable_list_of_disks_does_not_make_a_disk_look_local(node):
    node.set_up().daemon.replies["who"]["nodes"].append({"node": "node-3", "luns_unknown": True})
    assert "node-3 cannot be read" in node.run("promote", "--all").err and not node.enforced()
    assert "a shared disk may look local" in node.run("generate", "--new").err


def test_a_written_policy_changes_in_its_modes_alone(node):
    text = '# ours\r\n[defaults]\nmulti_attached = "audit"\n' + rule("a", "MODE", A) + rule("b", "MODE", "vg:db")
    node.policy(text.replace("MODE", "audit"))
    node.write(
        "policy.d/20-more.toml", more := "rule = [{id='c', on='swap', mode='audit'}, {id='d', on='loop', mode='audit'}]"
    )
    found = node.promote()
    assert found["ok"] and not found["defaults_ended"] and "was not generated" in found["warnings"][-1]
    assert node.file.read_bytes() == text.replace("MODE", "enforce").encode()
    assert (node.root / "policy.d/20-more.toml").read_text() == more.replace("audit", "enforce")


def test_comments_and_keys_that_were_added_to_a_generated_file_stay(node):
    text = node.generate()[0].replace("[defaults]\n", '[defaults]\ndeadline = "9s"\n')
    text = text.replace(f'"{C}"\n', f'"{C}" # ticket 7\n# ask Ops\n').replace(f'"{D}"\n', f'"{D}"\nwait = "5s"\n')
    node.policy(text.replace("\n", "\r\n"))
    assert node.promote()["ok"]
    policy = node.installed()
    assert [(x.id, x.mode, x.wait_s) for x in policy.rules] == [("shared-disks", "enforce", 0), (D, "enforce", 5)]
    assert policy.defaults == replace(LEASING, deadline_s=9)
    assert all(said in node.file.read_text() for said in ("# ticket 7", "# ask Ops", "also seen by node-2"))


def test_a_log_that_cannot_be_read_changes_nothing(node):
    text = node.set_up().file.read_text()
    (node.root / "audit.jsonl").unlink()
    said = node.run("promote", "--all")
    assert said.code and "audit.jsonl" in said.err and node.file.read_text() == text
    node.logged({}, {"seq": 9})
    assert set(node.skipped().values()) == {"unread"} and node.file.read_text() == text


def test_a_rotated_log_counts_and_an_empty_one_gets_a_warning(node):
    rotated = node.set_up().logged(refusal(C)).rename(node.root / "audit.jsonl.1")
    node.logged()
    assert node.skipped() == {C: "would-refuse"}
    rotated.unlink()
    found = node.promote()
    assert found["ok"] and "no record" in found["warnings"][0]


def test_nothing_changes_without_the_daemon_or_its_store(node):
    text = node.set_up().file.read_text()
    node.daemon.replies["who"]["trouble"] = "no answer"
    assert node.run("promote", "--all").code == 1
    node.socket = node.root / "nobody"
    assert node.run("promote", "--all").code == 7 and node.file.read_text() == text


def test_a_failed_reload_fails_the_command_and_the_next_run_reloads(node):
    node.set_up().daemon.replies["policy-reload"] = {"generation": 2, "digest": "another"}
    found = node.promote()
    assert not found["ok"] and not found["in_force"] and found["files"]
    del node.daemon.replies["policy-reload"]
    assert node.promote()["in_force"]


def test_a_failure_between_two_files_leaves_a_safe_policy_and_can_be_repeated(node, monkeypatch):
    node.set_up().add_lun()
    node.write("policy.d/05-new.toml", node.run("generate", "--new").out)
    write = atomic_file.write

    def write_one(path, *arguments, **options):
        if path == node.file:
            raise OSError(errno.ENOSPC, "No space left on device")
        write(path, *arguments, **options)

    with monkeypatch.context() as full:
        full.setattr(atomic_file, "write", write_one)
        said = node.run("promote", "--all")
    assert said.code == 1 and "No space" in said.err and "05-new.toml" in said.err
    assert {"sda", "sde"} < node.enforced()
    assert node.promote()["defaults_ended"]
    assert [(x.id, x.match.device) for x in node.installed().rules] == [("shared-disks", (A, C, D, E))]


@pytest.mark.parametrize("words", [("--all",), ("shared-disks",)])
@pytest.mark.parametrize("mode", ["audit", "enforce", "off"])
def test_promote_loads_no_rule_that_would_put_a_refused_lun_on_trial(node, words, mode):
    assert node.set_up().promote()["ok"]
    node.add_lun()
    node.daemon.replies["who"]["devices"] = [{"dev": "8:64", "state": "free", "audit": False, "seen_by": ["node-2"]}]
    node.write("etc/fstab", "/dev/sde none swap defaults\n")
    node.policy(text := node.file.read_text() + rule("new", mode, E))
    said = node.run("promote", *words)
    assert ("would end the protection of sde" in said.err, said.code) == (mode == "audit", int(mode == "audit"))
    assert mode != "audit" or node.file.read_text() == text


@pytest.mark.parametrize("words", [(), ("a", "--all"), ("a", "--since", "1h")])
def test_promote_takes_a_rule_or_all(node, words):
    assert node.run("promote", *words).code == 2


NAMES = st.text(st.characters(min_codepoint=33, max_codepoint=126, exclude_characters="/#"), min_size=1, max_size=6)


@given(st.lists(NAMES, min_size=1, max_size=4, unique=True), st.text(max_size=9), st.sampled_from(["\n", "\r\n"]))
def test_any_generated_file_is_recognised_and_rewritten_to_its_luns(names, note, line_end):
    luns = [f"scsi-{name}" for name in names]
    groups = [generate.RuleGroup(lun, {glob.escape(lun)}, [note]) for lun in luns]
    content = generate.policy_text(groups, [note]).replace("\n", line_end).encode()
    file = PolicyFile("10-a.toml", content)
    assert [rule.luns for rule in file.rules.values()] == [(lun,) for lun in luns]
    for each in file.rules.values():
        file.retire(each, "joined")
    file.put_joined("all", luns, each)
    file.replace_defaults()
    (table,) = tomllib.loads(file.content().decode())["rule"]
    assert set(table["match"]["device"]) == {mask for group in groups for mask in group.masks}
    assert tomllib.loads(file.content().decode())["defaults"] == {"multi_attached": "lease"}
