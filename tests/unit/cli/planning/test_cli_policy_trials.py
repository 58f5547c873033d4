# SPDX-License-Identifier: GPL-2.0-or-later
"""policy generate, replay, promote and simulate, and a whole site in mode audit."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
from lab_day import BOTH, DAY, DB, FORGOTTEN, REPLIES, answer, enforcer, log_of, records

from enforcer.audit.history.replay import JudgedLine, Replayer
from enforcer.audit.read.decoding import decoder
from enforcer.cli.planning.survey import DiskSurvey
from enforcer.cli.planning.this_node import scan
from enforcer.cli.views.node_down import forecast_leases
from enforcer.model.disks.resource import ResourceId
from enforcer.policy import parse
from enforcer.policy.editing import generate
from enforcer.policy.engine import PolicyFacts, decide_guard
from enforcer.policy.match import MatchResult, match_device
from enforcer.policy.words import spelling
from enforcer.settings import FenceAgent, FencingSettings
from tools.rig.machine import Machine, lv_uuid, naa, page83

POLICY = (DAY / "10-site.toml").read_text()
CIB = b"""<configuration><resources><primitive id="mail" class="ocf" provider="heartbeat" type="LVM-activate">
<instance_attributes id="a"><nvpair id="b" name="vgname" value="vg_mail"/></instance_attributes>
</primitive></resources></configuration>"""


def changes(tmp_path, policy):
    (tmp_path / "10-new.toml").write_text(policy)
    found = answer("policy", "replay", tmp_path, *BOTH)["changes"]
    return {(each["before"], each["after"], each["rule_before"]) for each in found}


def test_the_same_policy_decides_as_the_daemon_did_and_changes_nothing(tmp_path):
    replaying, judged = Replayer(parse.parse(POLICY)), [each for each in records() if "judged" in each]
    assert len(judged) == answer("policy", "replay", DAY, *BOTH)["judged"] > 10
    for line in (decoder(JudgedLine)(json.dumps(each).encode())[0] for each in judged):
        now = replaying.decision(line, line.judged)
        assert (spelling(now.action), now.mode) == (line.judged.verdict, line.judged.mode)
        assert (now.rule, now.default) == (line.rule, line.default)
    assert changes(tmp_path, POLICY) == changes(tmp_path, POLICY.replace('"db"', '"renamed"')) == set()


def test_only_what_would_change_is_shown(tmp_path):
    enforced = {("would-refuse", "refuse", "web"), ("would-refuse", "refuse", "no-9p")}
    assert changes(tmp_path, POLICY.replace('"audit"', '"enforce"')) == enforced
    assert changes(tmp_path, POLICY.replace(DB, FORGOTTEN)) == {
        ("lease", "refuse", "db"),
        ("refuse", "needs-lease", "multi_attached"),
    }


def test_older_records_that_lack_the_name_in_a_rule_feign_no_change(tmp_path):
    older = [{key: value for key, value in each.items() if key != "judged"} for each in records()]
    for each in older:
        if each.get("rule") == "web":
            each["device"]["aliases"] = ["a", "b", "c", "d"]
    found = answer("policy", "replay", DAY, "--file", log_of(older, tmp_path / "log"))
    assert (found["changes"], found["unjudged"]) == ([], 2) and found["older"] > 8


def test_one_line_lets_a_whole_site_only_record(tmp_path):
    found = changes(tmp_path, f'[defaults]\nmode = "audit"\n{POLICY}')
    assert found == {("refuse", "would-refuse", "db"), ("refuse", "would-refuse", "multi_attached")}
    assert "10-new.toml:2" in enforcer("policy", "check", tmp_path).out
    said = enforcer("policy", "promote", "web", "--dir", tmp_path)
    assert said.code == 1 and "10-new.toml:2" in said.err
    assert parse.parse(f'[defaults]\nmode = "enforce"\n{POLICY}').digest == parse.parse(POLICY).digest


@pytest.mark.parametrize(
    "text",
    [
        '\ufeff[[rule]] # was "audit"\r\nid = "a"\r\nmessage = "audit"\r\non = "mount"\r\nmode="MODE" # "audit"\r\n',
        "rule = [{id='b', on='swap', mode='audit'}, {id='a', on='mount', 'mode'='MODE'}]",
    ],
)
def test_promote_changes_one_word_and_keeps_link_and_permissions(tmp_path, text):
    file = tmp_path / "kept-elsewhere"
    file.write_bytes(text.replace("MODE", "audit").encode())
    file.chmod(0o640)
    (tmp_path / "10-a.toml").symlink_to(file)
    assert [answer("policy", "promote", "a", "--dir", tmp_path)["changed"] for _ in range(2)] == [True, False]
    assert (file.read_bytes(), file.stat().st_mode & 0o777) == (text.replace("MODE", "enforce").encode(), 0o640)


def test_a_generated_policy_watches_every_disk_but_the_systems_and_refuses_nothing(tmp_path):
    made = Machine(tmp_path)
    for name, number, end in (("sda", 0, "a"), ("sdb", 16, "b"), ("sdc", 32, "b"), ("sdd", 48, "d"), ("sde", 64, "e")):
        made.scsi(name, f"8:{number}", wire=f"rport-{number}:0-1", vpd83=page83(naa(f"5000c50015ea71a{end}")))
    made.dm(0, "mpatha", "mpath-35000c50015ea71ab", "sdb", "sdc")
    made.dm(1, "vg_db-pg", lv_uuid("p"), "sdd", "sde")
    made.mountinfo("22 1 8:0 / / rw - ext4 /dev/sda rw\n23 22 253:1 / /srv/a\\012[[rule]] rw - xfs /dev/dm-1 rw\n")
    (tmp_path / "etc").mkdir(exist_ok=True)
    (tmp_path / "etc/fstab").write_text("/dev/mapper/mpatha /srv/web xfs\r\n#/dev/sdd /old xfs\nLABEL=away /away xfs\n")
    node = scan(tmp_path / "nobody", tmp_path)
    node = replace(node, devices=tuple(replace(x, system="holds /" * (x.name == "sda")) for x in node.devices))
    survey = DiskSurvey(node, lambda: CIB)
    policy = parse.parse(text := generate.policy_text(survey.groups, survey.left_out))
    assert [rule.id for rule in policy.rules] == ["srv-web", "vg-vg_db", "vg-vg_mail"]
    entries = {device.name: decide_guard(policy, device, PolicyFacts(frozenset({"node-2"}))) for device in node.devices}
    assert not entries.pop("sda").guarded and all(each.audit and each.rule for each in entries.values())
    for comment in ("in fstab for /srv/web", "multipath map mpatha", "mounted on /srv/a", "No rule: LABEL=away"):
        assert f"# {comment}" in text


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("/dev/sdb //srv/my\\040db/ auto", "# in fstab for /srv/my db\n"),
        ("/dev//sdb /srv ext4,xfs", "# in fstab for /srv\n"),
        ("/dev/sdb none swap sw", "# in fstab for swap\n"),
        ("/dev/sdz /srv xfs logdev=/dev/sdb", "# in fstab for /srv\n"),
        ("/dev/sdb /jail/dev/sdb none bind", ""),
        ("/dev/sd* /srv xfs", "# No rule: /dev/sd*, in fstab for /srv: it is not attached now"),
        ("/dev/sdb /srv", "# No rule: /etc/fstab:1: mount ignores this line"),
        ("/dev/sdb /my disk xfs defaults", "# No rule: /etc/fstab:1: mount ignores this line"),
        ("uuid=1-2 /srv xfs", "# No rule: /etc/fstab:1: mount knows no tag uuid=1-2"),
    ],
)
def test_a_generated_policy_takes_fstab_as_mount_does(tmp_path, line, said):
    made = Machine(tmp_path)
    made.scsi("sdb", "8:16", wire="rport-1:0-1", vpd83=page83(naa("5000c50015ea71ab")))
    made.mountinfo("")
    (tmp_path / "etc").mkdir(exist_ok=True)
    (tmp_path / "etc/fstab").write_text(line)
    survey = DiskSurvey(scan(tmp_path / "nobody", tmp_path), bytes)
    text = generate.policy_text(survey.groups, survey.left_out)
    assert said in text and ("fstab" in text) == bool(said)


@pytest.mark.parametrize(("lun", "other"), [("scsi-a*", "scsi-ab"), ("scsi-[a]", "scsi-a"), ("scsi-a[?", "scsi-a[b")])
def test_a_generated_rule_fits_its_own_disk_alone_whatever_its_name_holds(tmp_path, lun, other):
    Machine(tmp_path).scsi("sdb", "8:16", wire="rport-1:0-1", vpd83=page83(naa("5000c50015ea71ab")))
    node = scan(tmp_path / "nobody", tmp_path)
    disks = [replace(node.devices[0], resources=(ResourceId(name),), aliases=(name,)) for name in (lun, other)]
    survey = DiskSurvey(replace(node, devices=tuple(disks[:1])), bytes)
    (rule,) = parse.parse(generate.policy_text(survey.groups, survey.left_out)).rules
    assert [match_device(rule, disk) for disk in disks] == [MatchResult.YES, MatchResult.NO]


def test_simulate_says_what_the_recorded_day_then_needed(daemon):
    daemon.replies = REPLIES
    (fate,) = answer("policy", "simulate", "--down", "node-2", socket=daemon.path)["leases"]
    assert (fate["resource"], fate["outcome"], fate["takers"]) == (f"{DB}/p1", "stranded", ["node-1"])
    assert fate["command"] in [each.get("remedy") for each in records()]
    assert "did you mean node-2" in enforcer("--socket", daemon.path, "policy", "simulate", "--down", "node2").err


@pytest.mark.parametrize(
    ("guarantee", "on_demand", "outcome"),
    [
        ("cut", False, "by-time"),
        ("reservation", False, "preempted"),
        ("none", True, "fenced"),
        ("none", False, "stranded"),
    ],
)
def test_simulate_goes_by_the_guarantee_and_the_fence_agents(guarantee, on_demand, outcome):
    who = {**REPLIES["who"], "leases": [{**each, "guarantee": guarantee} for each in REPLIES["who"]["leases"]]}
    (fate,) = forecast_leases(
        ["node-1"], who, REPLIES["status"], FencingSettings(on_demand, {"node-1": FenceAgent("/sbin/fence_x")})
    )
    assert (fate.outcome, fate.takers) == (outcome, [])


def test_simulate_offers_the_taint_with_kubernetes():
    (fate,) = forecast_leases(["node-1"], REPLIES["who"], {"store": {"kind": "kubernetes"}}, FencingSettings())
    assert fate.outcome == "stranded" and "seen that it is off" in fate.how
    assert fate.command.startswith("kubectl taint node node-1 node.kubernetes.io/out-of-service=")
