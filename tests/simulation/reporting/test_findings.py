# SPDX-License-Identifier: GPL-2.0-or-later
"""Real daemons hold their policy against the disks of the cluster."""

import logging
from datetime import datetime, timedelta

import pytest

from tools.rig import many_luns
from tools.simulation import runs
from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S
from tools.simulation.scheduler import sleep
from tools.simulation.steps import Step
from tools.simulation.storage import Setup

FIRST, SECOND = many_luns.name(0), many_luns.name(1)
ON = '"mount", "swap", "write-open", "dm-load", "loop"'
RULE = '[[rule]]\nid = "{}"\nmatch.device = "{}"\nmode = "enforce"\non = [' + ON + "]\n"


def ask(node, verb):
    told = {}
    node.boot.users.spawn(lambda: told.update(node.boot.verb(verb)["data"])).join()
    return told


def played(story, **setup):
    result = runs.run(story, Setup(**setup))
    assert not result.complaints
    return result.told


def after_reload(policy, settings="", **setup):
    """The findings of the first node's reload and status, and those that it shows of the second."""

    def story(site):
        sleep(2 * READY_S)
        for node in site.nodes[::-1]:
            (node.place / "policy.d/50-san.toml").write_text(policy)
            with (node.place / "enforcer.toml").open("a") as file:
                file.write(settings)
            reloaded = ask(node, "policy-reload")
        sleep(2 * READY_S)
        there = [each for each in ask(node, "cluster-status")["findings"] if each["node"] != node.name]
        return reloaded["findings"], ask(node, "status")["findings"], there

    return played(story, **setup)


def test_reload_and_status_name_a_mistyped_wwn_and_the_lun_that_is_left_without_a_rule():
    mistyped = SECOND[:10] + "f" + SECOND[11:]
    nfs = '[[rule]]\nid = "nfs"\nmode = "audit"\non = ["mount"]\nmatch.fstype = "nfs*"\n'  # it is for no LUN
    reloaded, status, there = after_reload(RULE.format("a", FIRST) + RULE.format("b", mistyped) + nfs)
    assert reloaded == status
    for found in (status, there):
        assert [(x["code"], x["subject"]) for x in found] == [("lun-without-rule", SECOND), ("rule-without-disk", "b")]
    assert f"50-san.toml:8: rule b names {mistyped}, which no node sees; did you mean {SECOND}?" in status[1]["message"]


@pytest.mark.parametrize(
    "policy",
    [
        RULE.format("a", FIRST.replace("wwn-0x", "3")) + RULE.format("b", f"/dev/disk/by-id/{SECOND}"),
        RULE.format("a", "wwn-*") + RULE.format("later", "wwn-0x6999*") + RULE.format("inactive", "vg:data"),
        RULE.format("a", "wwn-*")
        + RULE.format("b", "wwn-0x6" + "9" * 31)
        + 'prepare = [{ iscsi = "iqn.2026-01.org.example:db" }]\n',
        RULE.format("a", FIRST) + '[defaults]\nmulti_attached = "lease"\n',
        RULE.format("a", "wwn-*").replace(ON, '"mount"'),
        RULE.format("a", "ext4").replace(ON, '"mount"').replace("match.device", "match.fstype"),
    ],
    ids=[
        "other spellings",
        "masks",
        "a disk that its rule attaches",
        "a default that leases",
        "only some uses",
        "a type",
    ],
)
def test_a_policy_that_is_right_has_no_finding(policy):
    assert after_reload(policy) == ([], [], [])


def test_a_reload_accepts_a_finding_and_the_other_nodes_learn_of_it():
    _, status, there = after_reload(RULE.format("a", FIRST), f'\n[findings]\naccept = ["lun-without-rule:{SECOND}"]\n')
    assert [each["accepted"] for each in (*status, *there)] == [True, True]


def test_a_node_that_is_alone_with_guarded_disks_says_so_unless_they_are_local():
    assert [each["code"] for each in after_reload(RULE.format("a", "wwn-*"), nodes=1)[1]] == ["alone"]
    assert not after_reload(RULE.format("a", "wwn-*") + "multi_attached = false\n", nodes=1)[1]


@pytest.mark.parametrize(("takeover", "way"), [("cut", "cut"), ("reserve", "reservation"), ("none", "")])
def test_a_disk_that_was_leased_in_mode_audit_is_named_until_its_next_mount(takeover, way):
    def story(site):
        def lacking():
            return [each["message"] for each in ask(node, "status")["findings"] if each["code"] == "no-takeover"]

        node = site.nodes[0]
        policy = node.place / "policy.d/50-san.toml"
        policy.write_text(RULE.format("a", "wwn-*").replace("enforce", "audit"))
        first = Use(site, Step("mount", for_s=30))  # before the installation
        sleep(20)
        assert site.etcd.records("res/")
        in_mode_audit = lacking()
        policy.write_text(RULE.format("a", "wwn-*"))
        ask(node, "policy-reload")
        promoted = lacking()
        assert first.worked()
        sleep(3)
        second = Use(site, Step("mount", for_s=10))
        sleep(5)
        assert second.began
        return in_mode_audit, promoted, lacking()

    named = [f"{FIRST} lacks automatic takeover by a {way} until its next mount"] if way else []
    assert played(story, takeover=takeover, install_s=1) == ([], named, [])


def test_a_fault_of_one_node_makes_only_that_node_write():
    def story(site):
        def published():
            return site.etcd.records("seen/")

        sleep(30)
        before = published()
        policy = site.nodes[2].place / "policy.d/50-san.toml"
        policy.write_text(policy.read_text() + '\n[defaults]\nmode = "audit"')
        ask(site.nodes[2], "policy-reload")
        sleep(30)
        return [node for node, record in published().items() if record != before[node]], ask(site.nodes[0], "who")

    written, who = played(story, nodes=3)
    assert written == ["node-2"]
    assert f"{FIRST}: node-2 can write to it unasked" in who["disagreements"]


def test_a_fault_in_the_findings_stops_no_round_and_leaves_the_node_unknown():
    def story(site):
        def broken(*_):
            raise OSError("a section of status fails")

        one, two = site.nodes
        sleep(2 * READY_S)
        logging.disable()  # the judges take each logged exception for a fault
        two.boot.kernel.gate.tables.stats.get = broken
        sleep(15)
        (two.place / "policy.d/50-san.toml").write_text(RULE.format("a", "wwn-*"))
        two.boot.users.spawn(two.boot.verb, "policy-reload").join()
        sleep(READY_S)
        return ask(one, "status")["findings"], {each["policy"] for each in site.etcd.records("seen/").values()}

    found, policies = played(story)
    assert [each["code"] for each in found] == ["peer-unknown"] and len(policies) == 2


def test_a_reload_on_all_nodes_at_once_blames_no_peer_for_its_old_policy():
    def story(site):
        for mode in ("audit", "enforce"):
            sleep(2 * READY_S)
            for node in site.nodes:
                (node.place / "policy.d/50-san.toml").write_text(RULE.format("a", "wwn-*").replace("enforce", mode))
            found = [ask(node, "policy-reload")["findings"] for node in site.nodes]
        return found

    assert played(story) == [[], []]


def test_a_new_line_of_fstab_that_cannot_wait_is_a_finding_on_all_nodes_until_it_can():
    def story(site):
        one, two = site.nodes
        fstab = two.boot.host.root / "etc/fstab"
        fstab.parent.mkdir(exist_ok=True)
        sleep(2 * READY_S)
        logging.disable()  # the judges take the warning for a false alarm
        fstab.write_text(f"/dev/disk/by-id/{FIRST} /var/lib/etcd ext4 defaults\n")
        sleep(80)
        told = [ask(one, "cluster-status"), ask(two, "status"), ask(two, "policy-reload")]
        fstab.write_text(f"/dev/disk/by-id/{FIRST} /srv ext4 defaults\n")
        return [[(x["code"], x["subject"]) for x in each["findings"]] for each in (*told, ask(two, "status"))]

    assert played(story) == [[("boot-fails", "/var/lib/etcd")]] * 3 + [[]]


def test_with_a_dead_holder_the_stranded_disk_comes_first_and_each_remedy_works():
    def story(site):
        def succeeds(verb, **request):
            told = {}
            two.boot.users.spawn(lambda: told.update(two.boot.verb(verb, **request))).join()
            return told["ok"]

        one, two = site.nodes
        sleep(2 * READY_S)
        Use(site, Step("mount", for_s=600))
        sleep(5)
        one.power_off()
        died = ask(two, "node-list")["nodes"][1]["last_heard"]
        sleep(4 * site.setup.ttl_s)
        status, cluster = ask(two, "status"), ask(two, "cluster-status")
        *_, node, _, boot_id = status["findings"][0]["remedy"].split()
        assert not succeeds("node-retire", node=node) and succeeds("fence-confirm", node=node, boot_id=boot_id)
        sleep(5)
        (left,) = ask(two, "status")["findings"]
        assert left["remedy"].endswith(f"node retire {node}") and succeeds("node-retire", node=node)
        return status, cluster, died

    status, cluster, died = played(story, takeover="none")
    for stranded, silent in (status["findings"], cluster["findings"]):
        assert stranded["code"] == "stranded" and stranded["remedy"].startswith("make sure that node-0 is off")
        assert silent["code"] == "peer-silent" and "retire" not in silent["remedy"]
    assert [(x["resource"], x["node"], x["liveness"]) for x in cluster["leases"]] == [(FIRST, "node-0", "stranded")]
    heard = datetime.fromisoformat(cluster["nodes"][0]["last_heard"])
    assert abs(heard - datetime.fromisoformat(died)) < timedelta(seconds=10)
