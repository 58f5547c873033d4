# SPDX-License-Identifier: GPL-2.0-or-later
"""The policy of a first set-up, and each reason for which it stops, on made-up machines."""

from __future__ import annotations

import io
import sys
import uuid
from dataclasses import replace

import pytest
from lab_machine import A, C, D, three_luns
from test_starts_beside_pacemaker import FS, GUIDES, THERE, WATCH, build, cib, cluster, on_etcd, on_sanlock
from test_written_by_all import ASM, SBD, Node, rule

from enforcer.cli import arguments
from enforcer.cli.planning import programs
from enforcer.cli.planning.first_setup.other_nodes import PeerRecords
from enforcer.cli.planning.objections import objections
from enforcer.cli.setup import etcd_checks, protection_plan
from enforcer.frontend.output import Output
from enforcer.model import node_state
from enforcer.model.disks import disk_facts
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Holder, Lease, NodeRecord
from enforcer.model.node_state import GuardLevel, LunGuard, NodeState
from enforcer.policy.editing import generate
from enforcer.policy.editing.generated import PolicyFile
from enforcer.policy.engine import PolicyFacts, decide_guard
from enforcer.settings import ViewKind
from enforcer.storage.usage import scan
from enforcer.util.errors import EnforcerError
from tools.rig import labels
from tools.rig.machine import lv_uuid

__all__ = ["cluster"]
PARSER = arguments.parser()
GPFS = bytes(1024) + uuid.UUID("37affc90-ef7d-4e96-91c3-2d7ae055b174").bytes_le
OLD_GPFS = bytes(1024 + 64) + b"NSD descriptor for /dev/sdd created by GPFS"
SANLOCK = bytes.fromhex("10202112")
POWER = '<primitive id="power" class="stonith" type="fence_ipmilan"/>'


def peer(name="node-2", guard=GuardLevel.ENFORCE, *, live=True):
    state = node_state.write(NodeState("boot", guards=dict.fromkeys((A, C, D), LunGuard(guard))), (A, C, D))
    told = disk_facts.PublishedFacts(frozenset((A, C, D)), state=state)
    return NodeRecord(Holder(name, "boot", "s"), "", tuple(told.entries()), live)


def lease(resource, mode=Mode.EX):
    return Lease(ResourceId.parse(resource), mode, Holder("node-2", "boot", "s"), 1, "")


class Fresh(Node):
    """A node with the package, and no policy."""

    def __init__(self, root, monkeypatch):
        super().__init__(root, monkeypatch)
        (root / "policy.d/10-site.toml").unlink()
        self.settings = replace(self.settings, node=replace(self.settings.node, name="node-1"))
        self.peers, self.leases = [], []

    def plan(self, *words, is_first=True):
        others = PeerRecords("node-1", self.peers, self.leases)
        options = PARSER.parse_args(["setup", *words])
        return protection_plan.plan(options, self.root, self.settings, others, is_first=is_first)

    def exempt(self, *words):
        policy = self.plan(*words).policy
        return {
            x.name
            for x in self.look().devices
            if not decide_guard(policy, x, PolicyFacts(frozenset({"node-2"}))).guarded
        }

    def stop(self, *words):
        with pytest.raises(EnforcerError, match="this node is unprotected") as caught:
            self.plan(*words)
        if not any((self.root / "policy.d").iterdir()):
            assert self.plan("--audit").files, "a trial breaks nothing"
        return str(caught.value)

    def change(self, section, **values):
        self.settings = replace(self.settings, **{section: replace(getattr(self.settings, section), **values)})


@pytest.fixture
def node(tmp_path, monkeypatch, cluster):
    return three_luns(Fresh(tmp_path, monkeypatch))


@pytest.fixture
def beside(node, cluster):
    """A node with the settings that set-up chooses beside Pacemaker."""
    node.process(7, "pacemakerd", 1)
    for name in ("cibadmin", "crm_mon"):
        node.write(f"usr/sbin/{name}", "")
    node.change("cluster", view=ViewKind.PACEMAKER)
    on_etcd(node)
    cluster.cib = cib(POWER, FS)
    return node


def test_it_writes_only_the_default_that_leases(node):
    plan = node.plan()
    assert (plan.policy.rules, plan.policy.defaults.multi_attached, node.exempt()) == ((), "lease", set())
    assert [each.path.name for each in plan.files] == ["10-site.toml"]
    assert node.plan(is_first=False).files == []


@pytest.mark.parametrize(
    ("peers", "default"),
    [
        ([peer(guard=GuardLevel.AUDIT)], "audit"),
        ([peer(guard=GuardLevel.AUDIT), peer("node-3", live=False)], "audit"),
        ([peer(guard=GuardLevel.AUDIT), peer("node-3")], "lease"),
        ([peer(guard=GuardLevel.AUDIT, live=False)], "lease"),
        ([peer(guard=GuardLevel.OFF)], "lease"),  # it enforces, and has claimed all its disks
    ],
)
def test_it_joins_a_trial_only_if_all_live_nodes_record(node, peers, default):
    node.peers = peers
    assert node.plan().policy.defaults.multi_attached == default


def test_it_reports_a_trial_that_a_kept_policy_would_not_join(node):
    node.policy(rule("san", "audit", C))
    assert not node.plan().others_on_trial
    node.peers = [peer(guard=GuardLevel.AUDIT)]
    assert node.plan().others_on_trial and not node.plan(is_first=False).others_on_trial
    node.peers = [replace(node.peers[0], policy_digest=node.plan().policy.digest)]
    assert not node.plan().others_on_trial


@pytest.mark.parametrize("text", [rule("mine", "enforce", C), generate.LENIENT_DEFAULTS, generate.LEASE_DEFAULTS])
def test_a_policy_of_the_site_is_kept(node, text):
    node.policy(text)
    assert node.plan().files == []
    with pytest.raises(EnforcerError, match="has a policy that guards sdd"):
        node.plan("--exempt", "sdd")


@pytest.mark.parametrize(
    ("head", "file", "text"),
    [
        (SBD, "etc/default/sbd", "SBD_DEVICE=/dev/sdd"),
        (ASM, "etc/oratab", "# a\n+ASM1:/u01/grid:N\n"),
        (ASM, "proc/9/comm", "asm_pmon_+asm1\n"),
        (GPFS, "var/mmfs/gen/mmsdrfs", ""),
        (OLD_GPFS, "var/mmfs/gen/mmsdrfs", ""),
    ],
    ids=["sbd", "oratab", "asm", "gpfs", "old-gpfs"],
)
def test_a_header_stops_it_unless_the_host_has_that_program(node, head, file, text):
    node.head("sdd", head)
    assert "add --exempt /dev/sdd" in node.stop()
    node.write(file, text)
    assert node.exempt() == {"sdd", "sdd1"} and "sdd is a disk of" in node.plan().notes[0]


@pytest.mark.parametrize("program", ["sanlock", "sbd"])
def test_a_disk_that_its_own_daemon_has_open_is_exempt(node, monkeypatch, program):
    node.head("sdd", SANLOCK)
    node.process(9, program, 1)
    assert "has a header of sanlock" in node.stop()
    monkeypatch.setattr(programs, "written_by", lambda _, names: dict.fromkeys([node.number("sdd")], *names))
    assert node.exempt() == {"sdd", "sdd1"}


def test_the_programs_of_a_container_do_not_count(node, monkeypatch):
    for pid, name, namespace in ((1, "systemd", 1), (7, "sanlock", 1), (8, "sanlock", 2), (9, "pacemakerd", 2)):
        node.process(pid, name, 1)
        (node.root / f"proc/{pid}/ns/pid").symlink_to(f"pid:[{namespace}]")
    writers = {"sdc": scan.WritingProcess(7, "sanlock"), "sdd": scan.WritingProcess(8, "sanlock")}
    monkeypatch.setattr(scan, "scan", lambda _: {node.number(x): scan.Usage(writers=[writers[x]]) for x in writers})
    assert programs.running(node.root) == {"systemd", "sanlock"}
    assert node.exempt() == {"sdc", "sdc1"}


@pytest.mark.parametrize("is_active", [True, False])
def test_the_lock_volume_of_lvmlockd_is_exempt_and_the_rest_of_its_group_is_not(node, is_active):
    volumes = (labels.Volume("lvmlock"), labels.Volume("guest"))
    node.head("sdc", labels.group_head("vg", volumes, "sdc", 'lock_type = "dlm"'))
    assert node.plan().policy.rules == ()
    node.head("sdc", labels.group_head("vg", volumes, "sdc", 'lock_type = "sanlock"'))
    node.dm(1, "vg-guest", lv_uuid("g"), "sdc")
    if is_active:
        node.dm(2, "vg-lvmlock", lv_uuid("l"), "sdc")
    for words in ((), ("--audit",)):
        assert node.plan(*words).policy.rules[0].match.device == ("lv:vg/lvmlock",)
    assert node.exempt() == ({"dm-2"} if is_active else set())
    node.policy(rule("all", "audit", "vg:vg" if is_active else C))
    (against,) = objections(node.plan().policy, node.look()).found
    assert against.rules == ("all",) and "lvmlockd" in against.sentence


def test_the_option_or_a_rule_decides_on_a_header(node):
    node.head("sdd", ASM)
    assert node.exempt("--exempt", "/dev/sdd") == node.exempt("--audit", "--exempt", D) == {"sdd", "sdd1"}
    for mode, exempt in (("off", {"sdd", "sdd1"}), ("enforce", set())):
        node.policy(rule("mine", mode, D))
        assert (node.exempt(), node.plan().policy.defaults.multi_attached) == (exempt, "lease")


@pytest.mark.parametrize("mode", ["audit", "enforce"])
@pytest.mark.parametrize("settings", ["SBD_DEVICE=/dev/sdd", ""], ids=["proof", "header"])
def test_a_policy_is_kept_although_its_rule_also_fits_the_disk_of_sbd(node, mode, settings):
    node.head("sdd", SBD)
    node.write("etc/default/sbd", settings)
    node.policy(rule("sbd", "off", D) + rule("san", mode, "wwn-*"))
    assert node.plan().files == []


def test_a_policy_of_the_role_gets_no_further_file(node):
    text = rule("quorum", "off", D) + "\n# The Ansible role mount_enforcer has written this file.\n"
    node.policy(text)
    assert 'write multi_attached = "lease"' in node.stop()
    node.policy(generate.LEASE_DEFAULTS + text)
    assert node.plan().files == []


def test_it_does_not_say_that_it_enforces_while_a_rule_only_records(node):
    node.policy(rule("san", "audit", "wwn-*"))
    policy = node.plan().policy
    assert "only records on the disks of san" in protection_plan.last_lines(policy, node.settings, {})[0]
    assert not protection_plan.as_json(policy, node.settings, {})["enforces"]


@pytest.mark.parametrize(("mode", "said"), [("enforce", "It enforces"), ("audit", "It is unprotected")])
def test_it_does_not_say_that_it_enforces_while_the_daemon_only_records(node, mode, said):
    told = node.plan().policy, node.settings, {"mode": mode}
    assert protection_plan.last_lines(*told)[0].startswith(said)
    assert protection_plan.as_json(*told)["enforces"] == (mode == "enforce")


def test_a_trial_adds_only_its_defaults_to_rules_that_only_record(node):
    node.policy(rule("san", "enforce", C))
    with pytest.raises(EnforcerError, match="has a policy that enforces"):
        node.plan("--audit")
    node.policy(rule("san", "audit", C))
    plan = node.plan("--audit")
    assert ([each.id for each in plan.policy.rules], plan.policy.defaults.multi_attached) == (["san"], "audit")
    (file,) = plan.files
    assert PolicyFile(file.path.name, file.content).has_defaults, "promote --all ends them"
    file.path.write_bytes(file.content)
    assert node.plan("--audit").files == node.plan("--audit", is_first=False).files == []


def test_a_kept_policy_may_not_guard_the_disk_of_sbd(node):
    node.write("etc/default/sbd", "SBD_DEVICE=/dev/sdd")
    node.policy(rule("all", "enforce", C) + rule("more", "enforce", D))
    assert "and the policy guards it" in node.stop()


def test_a_lun_with_a_partition_of_sbd_may_not_be_reserved(node):
    node.write("etc/default/sbd", "SBD_DEVICE=/dev/sdd1")
    on_sanlock(node, C)
    assert node.exempt() == {"sdd1"}
    on_sanlock(node, C, D)
    assert f"a reservation of {D}" in node.stop()


@pytest.mark.parametrize(
    ("program", "text", "keys"),
    [
        ("pacemakerd", "", {"view", "ttl", "renew"}),
        ("pacemaker-remot", "", {"ttl", "renew"}),
        ("pacemakerd", '[store]\nrenew = "3s"\n[cluster]\nview = "none"\n', set()),
        ("pacemakerd", "# The Ansible role mount_enforcer has written this file.\n", set()),
        ("corosync", "", set()),
    ],
)
def test_it_chooses_the_settings_for_pacemaker_that_the_file_lacks(node, program, text, keys):
    node.process(7, program, 1)
    node.write("enforcer.toml", text)
    chosen = protection_plan.settings_beside_pacemaker(node.root, node.root / "enforcer.toml", has_session=True)
    assert {key for _, key in chosen} == keys


@pytest.mark.parametrize("active", [True, False], ids=["active", "standby"])
@pytest.mark.parametrize("store", ["etcd", "sanlock"])
@pytest.mark.parametrize("name", GUIDES)
def test_no_cluster_of_the_vendors_guides_stops_it(beside, cluster, name, store, active):
    build(beside, cluster, name, active=active)
    if store == "sanlock":
        on_sanlock(beside, "*")
    beside.peers = [] if active else [peer()]
    assert beside.plan().files


def test_a_fencing_that_frees_no_lease_stops_it_unless_there_is_another_takeover(beside, cluster):
    assert (
        "when Pacemaker has switched it off" in protection_plan.last_lines(beside.plan().policy, beside.settings, {})[1]
    )
    cluster.cib = cib(POWER.replace("ipmilan", "scsi"), FS)
    assert f"would free no lease of {THERE}: fence_scsi may leave a node on" in beside.stop()
    beside.change("lost", reservation=("*",))
    assert beside.plan().files


@pytest.mark.parametrize(
    ("section", "values", "said"),
    [
        ("store", {"ttl_s": 30.0}, "the failover of fs can be refused"),
        ("cluster", {"view": ViewKind.NONE}, 'set view = "pacemaker"'),
    ],
)
def test_a_setting_with_which_a_failover_fails_stops_it(beside, section, values, said):
    beside.change(section, **values)
    assert said in beside.stop()


def test_pacemaker_may_have_another_name_for_this_node_but_must_know_it(beside, cluster):
    beside.change("node", name="other")
    assert beside.plan().files
    cluster.cib = cib(POWER.replace("ipmilan", "scsi"), FS)
    assert f"would free no lease of {THERE}" in beside.stop()
    cluster.names = [THERE]
    assert "Pacemaker does not know this node" in beside.stop()


def test_a_pair_must_reserve_the_luns_of_the_resources(beside):
    on_sanlock(beside, D)
    assert "on a disk without a reservation" in beside.stop()


def test_a_resource_that_would_not_start_stops_it_until_its_disk_is_exempt(beside, cluster):
    cluster.cib = cib(POWER, FS, WATCH)
    assert "would not start here" in beside.stop()
    assert beside.plan("--exempt", "sdc").files


def test_a_pacemaker_that_is_stopped_or_unreadable_stops_it(beside, cluster):
    cluster.cib = "<nothing/>"
    assert "cannot be checked" in beside.stop()
    beside.write("proc/7/comm", "sleep\n")
    beside.write("var/lib/pacemaker/cib/cib.xml", f"<cib>{cib(FS)}</cib>")
    cluster.cib = cib()
    assert beside.plan().files
    beside.change("cluster", view=ViewKind.NONE)
    assert "does not run" in beside.stop()


def test_the_ha_of_proxmox_needs_a_takeover(node):
    node.write("etc/pve/ha/resources.cfg", "")
    assert node.plan().files
    node.write("etc/pve/ha/resources.cfg", "vm: 100\n\tstate started\n")
    assert "the HA of Proxmox VE" in node.stop()
    node.change("lost", cut_s=6.0)
    assert node.plan().files


def test_a_shared_disk_that_the_boot_needs_early_stops_it(node):
    node.write("etc/fstab", "/dev/sdc1 none swap defaults\n")
    assert node.plan().files
    node.peers = [peer()]
    assert "/etc/fstab:1" in node.stop()


def test_the_first_node_gets_a_note_on_a_lun_that_its_boot_needs_early(node):
    node.write("etc/fstab", "/dev/sdc1 none swap defaults\n")
    plan = node.plan()
    (note,) = etcd_checks.next_boot_notes(plan.policy, plan.node.devices, node.root)
    assert "/etc/fstab:1 does not wait for etcd" in note


@pytest.mark.parametrize("store", [on_etcd, lambda node: on_sanlock(node, D)], ids=["etcd", "sanlock"])
def test_a_lun_with_the_data_of_etcd_stops_it_before_another_node_sees_that(node, store):
    store(node)
    node.write("usr/lib/systemd/system-generators/enforcer-fstab-generator", "")
    node.write("etc/fstab", "/dev/sdc1 /srv ext4 defaults 0 2\n")
    assert node.plan().files
    node.write("etc/fstab", "/dev/sdc1 /var/lib/etcd ext4 defaults 0 2\n")
    assert "add --exempt /dev/sdc1" in node.stop()
    assert node.exempt("--exempt", "/dev/sdc1") == {"sdc1"}


def test_a_private_lun_with_the_data_of_etcd_does_not_stop_it_under_a_kept_default_that_refuses(node):
    on_etcd(node)
    node.write("usr/lib/systemd/system-generators/enforcer-fstab-generator", "")
    node.write("etc/fstab", "/dev/sdc1 /var/lib/etcd ext4 defaults 0 2\n")
    node.policy(rule("san", "enforce", A))
    plan = node.plan()
    (note,) = etcd_checks.check_luns_have_rules(plan.policy, None, "node-1", plan.node.devices)
    assert C in note and "refused once another node sees them" in note
    node.peers = [peer()]
    assert "/var/lib/etcd" in node.stop()


def test_a_shared_disk_below_drbd_stops_it(node):
    node.virtual("drbd0", "147:0")
    node.stack("drbd0", "sdd1")
    assert node.plan().files
    node.peers = [peer()]
    assert "add --exempt /dev/sdd1" in node.stop()


def test_a_mount_stops_it_only_beside_a_lease_that_excludes_it(node):
    node.process(1, "systemd", 1, "sda1")
    node.peers, node.leases = [peer()], [lease(f"{A}/p2")]
    assert node.plan().files
    node.leases = [lease(A)]
    assert "sda1 is mounted at /sda1 here, and node-2 uses the same disk" in node.stop()
    node.write("proc/1/mountinfo", f"1 1 {node.number('sda1')} / /gfs rw - gfs2 /dev/sda1 rw\n")
    node.leases = [lease(A, Mode.CW)]
    assert node.plan().files


class Terminal(io.StringIO):
    def isatty(self):
        return True


def test_it_offers_to_stop_an_array_that_is_idle_and_at_rest(node, monkeypatch):
    node.md(0, bytes(16), "sdc1", "sdd1")
    node.peers, node.leases = [peer()], [lease(f"{C}/p1")]
    node.write(node.dirs["md0"] / "md/array_state", "active\n")
    assert "the md array /dev/md0 runs here" in node.stop()
    node.write(node.dirs["md0"] / "md/array_state", "read-auto\n")
    plan = node.plan()
    assert plan.commands == [("mdadm", "--stop", "/dev/md0")]
    monkeypatch.setattr(sys, "stdin", Terminal("yes\nno\n"))
    protection_plan.offer_to_stop(plan, Output(io.StringIO()))
    with pytest.raises(EnforcerError, match="add --yes, or run: mdadm --stop"):
        protection_plan.offer_to_stop(plan, Output(io.StringIO()))
    node.process(1, "systemd", 1, "md0")
    assert "md0 is mounted at /md0 here" in node.stop()


def test_an_idle_thin_pool_is_led_away_from_its_disks_before_its_stop(node):
    mapper = node.disks.mapper
    for number, (name, layer, target, lower) in enumerate(
        (
            ("pool_tmeta", "-tmeta", "linear", ["sdc"]),
            ("pool_tdata", "-tdata", "linear", ["sdc"]),
            ("pool-tpool", "-tpool", "thin-pool", ["dm-0", "dm-1"]),
            ("thin", "", "thin", ["dm-2"]),
        )
    ):
        dev = node.dm(number, f"vg-{name}", lv_uuid(str(number)) + layer, *lower)
        mapper.names[dev], mapper.others[dev] = (f"vg-{name}", ""), target
    node.peers, node.leases = [peer()], [lease(C)]
    assert [" ".join(each) for each in node.plan().commands] == [
        "dmsetup wipe_table --noflush --nolockfs vg-pool_tdata vg-pool_tmeta",
        "lvchange -y -an vg/thin",
        "lvchange -y -an vg/pool",
    ]
    mapper.opens[dev] = 1
    assert "the thin pool vg/pool runs here" in node.stop()
