# SPDX-License-Identifier: GPL-2.0-or-later
"""A node keeps the name, the cluster and the self-fencing that its leases were granted under."""

import pytest
from lab_site import TTL_S, ask, away, check, edit_settings, end, hold, leases, refusal, restart, works, writable

from enforcer.cli.views import if_lost
from enforcer.install.leaving import notify_old_cluster
from enforcer.node.run_files import read_deadline
from tools.simulation.conditions import Fault
from tools.simulation.judges.messages import EDITED, OTHER_CLUSTER
from tools.simulation.loop import VirtualLoop
from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S, play
from tools.simulation.scheduler import sleep, until
from tools.simulation.steps import Step


def _rename_host(node):
    node.boot.host.name = "db.example.com"
    edit_settings(node, "node.name =", "# node.name =")


def _pending(node):
    return {x["subject"]: x["remedy"] for x in ask(node, "status")["findings"] if x["code"] == "restart-pending"}


def _name_another_cluster(node, old="sim", new="smi"):
    node.conditions.faults += [Fault(OTHER_CLUSTER, hits=1), Fault(EDITED, hits=1)]
    edit_settings(node, f'cluster = "{old}"', f'cluster = "{new}"')


@pytest.mark.parametrize("restarted", [["kill-keeper"], ["kill-daemon"], ["kill-keeper", "restart"]], ids="+".join)
def test_a_new_host_name_changes_nothing_for_a_mounted_disk(restarted):
    def story(site):
        one = site.nodes[0]
        use = hold(site, "mount")
        _rename_host(one)
        play(site, map(Step, restarted))
        sleep(TTL_S + 6)
        assert refusal(site, "mount", 1)["holder"]["liveness"] == "live" and writable(one) == ["sda"]
        assert "enforcer drain && systemctl restart" in _pending(one)["node.name"]
        assert works(site, "mount", disk=1)
        end(use)
        assert works(site, "mount", 1)

    check(story, takeover="cut")


def test_a_standby_whose_keeper_restarts_under_a_new_host_name_still_takes_a_disk():
    def story(site):
        _rename_host(site.nodes[0])
        play(site, [Step("kill-keeper")])
        sleep(TTL_S + 2)
        assert works(site, "mount")

    check(story)


@pytest.mark.parametrize("order", [["kill-keeper", "restart"], ["restart", "kill-keeper"], ["restart"]], ids="+".join)
def test_a_new_name_applies_right_after_the_last_release(order):
    def story(site):
        one = site.nodes[0]
        use = hold(site, "mount")
        _rename_host(one)
        end(use)
        one.conditions.note("kill-keeper")  # the new name has no session for a moment
        for each in order:
            play(site, [Step(each)])
            sleep(0.5)
        sleep(READY_S)
        hold(site, "mount")
        assert [(x["holder"]["node"], x["guarantee"]) for x in leases(one)] == [("db.example.com", "cut")]
        assert not _pending(one)

    check(story, takeover="cut")


def test_a_lost_session_is_replaced_under_the_name_of_the_leases():
    def story(site):
        one = site.nodes[0]
        hold(site, "mount")
        _rename_host(one)
        with away(one):
            restart(site)
            sleep(TTL_S)
        sleep(READY_S)
        assert refusal(site, "mount", 1)["holder"]["liveness"] == "live"

    check(story)


@pytest.mark.parametrize("before_the_first_round", [False, True])
def test_a_grant_without_an_answer_keeps_the_name(before_the_first_round):
    def story(site):
        one = site.nodes[0]
        if before_the_first_round:
            with away(one):
                play(site, [Step("kill-daemon")])
                sleep(4.5)
        _rename_host(one)
        with one.conditions.under(Fault("lost-answers", aim="grant")):
            use = Use(site, Step("mount"))
            assert until(lambda: site.etcd.records("res/"), 5, every_s=0.0001)
        with away(one):
            assert not use.worked()
            restart(site)
        sleep(TTL_S)
        assert works(site, "mount", 1)

    check(story)


def test_a_promised_cut_is_kept_after_it_has_left_the_settings():
    def story(site):
        one = site.nodes[0]
        use = hold(site, "mount")
        edit_settings(one, 'cut = "3s"', "")
        restart(site)
        assert read_deadline(one.boot.host.root / "run").cut_s == 3 and "lost.cut" in _pending(one)
        end(use)
        sleep(6)
        play(site, [Step("kill-keeper")])
        sleep(2)
        hold(site, "mount")
        assert [x["guarantee"] for x in leases(one)] == ["none"] and not _pending(one)

    check(story, takeover="cut")


_PAUSES = ('hypervisor_pauses = "no"', 'hypervisor_pauses = "yes"')


def _promised(node):
    return [x["guarantee"] for x in leases(node)]


@pytest.mark.parametrize(
    ("edit", "steps", "promised"),
    [
        (_PAUSES, ["kill-keeper", "restart"], "none"),
        (_PAUSES, ["restart"], "none"),
        (_PAUSES, ["reload"], "none"),
        (('cut = "3s"', ""), ["kill-keeper"], "none"),
        (('cut = "3s"', 'cut = "1s"'), ["kill-keeper", "restart"], "cut"),
    ],
)
def test_a_new_lease_promises_only_what_the_settings_still_allow(edit, steps, promised):
    def story(site):
        one = site.nodes[0]
        hold(site, "mount")
        one.conditions.faults.append(Fault(EDITED, hits=1))
        edit_settings(one, *edit)
        play(site, map(Step, steps))
        sleep(READY_S)
        hold(site, "mount", disk=1)
        assert _promised(one) == ["cut", promised]
        status = ask(one, "status")
        assert status["lost"]["guarantee"] == promised and "no_takeover" not in status and _pending(one)
        said = "; ".join(if_lost.sentences(status))
        assert ("do not pause this machine: it has 1 older lease" in said) == (promised == "none")
        assert ("; others when it has booted again" in said) == (promised == "none") and "fences itself (cut)" in said
        with away(one):
            sleep(TTL_S + 8)
            assert writable(one) == ["sdb"] * (promised == "none"), "the old lease keeps its duty"
            assert works(site, "mount", 1) and works(site, "mount", 1, disk=1) == (promised == "cut")

    check(story, takeover="cut")


def test_a_withdrawal_that_is_undone_is_reported_until_a_reload():
    def story(site):
        one = site.nodes[0]
        hold(site, "mount")
        edit_settings(one, *_PAUSES)
        restart(site)
        edit_settings(one, *reversed(_PAUSES))
        sleep(10)
        assert ask(one, "status")["files"]["not_reloaded"] == ["lost"]
        ask(one, "policy-reload")
        hold(site, "mount", disk=1)
        assert _promised(one) == ["cut", "cut"] and not ask(one, "status")["files"]["not_reloaded"]

    check(story, takeover="cut")


def test_a_grant_that_is_in_flight_keeps_the_cut_too():
    def story(site):
        one = site.nodes[0]
        edit_settings(one, 'cut = "3s"', "")
        with one.conditions.under(Fault("late-answers", 2, "grant")):
            play(site, [Step("kill-keeper", cue="grant"), Step("mount", for_s=100, at_s=0.1)])
            sleep(READY_S)
        assert [x["guarantee"] for x in leases(one)] == ["cut"]
        assert read_deadline(one.boot.host.root / "run").cut_s == 3

    check(story, takeover="cut")


def test_a_new_host_name_and_a_mistyped_cluster_together_cut_nothing():
    def story(site):
        hold(site, "mount")
        _rename_host(site.nodes[0])
        _name_another_cluster(site.nodes[0])
        restart(site)
        sleep(TTL_S)
        assert writable(site.nodes[0]) == ["sda"]

    check(story, takeover="cut")


def test_a_corrected_cluster_name_gives_no_second_writer():
    def story(site):
        one = site.nodes[0]
        _name_another_cluster(one)  # before its installation
        sleep(2 * READY_S)
        hold(site, "mount", 1)
        _name_another_cluster(one, "smi", "sim")
        restart(site)
        record = refusal(site, "mount")
        assert 'no other node of the cluster "smi"' in record["reason"] and "store confirm" in record["remedy"]
        assert ask(one, "status")["keeper"]["alive"]

    check(story, install_s=2 * READY_S + 1)


@pytest.mark.parametrize("fate", ["silent", "retired", "confirmed"])
def test_only_a_member_that_stays_vouches_for_a_lun(fate):
    def story(site):
        one, two = site.nodes
        for node in site.nodes:
            _name_another_cluster(node)
        restart(site)
        hold(site, "mount")
        if fate == "confirmed":
            two.boot.kill("daemon", 1000)
            tell = notify_old_cluster(two.settings, two.boot.host.root)
            two.boot.users.spawn(lambda: VirtualLoop().run_until_complete(tell)).join()
        two.power_off()
        sleep(TTL_S + 2)
        if fate == "retired":
            ask(one, "node-retire", node=two.name)
        if fate == "silent":
            assert works(site, "mount", disk=1)
        else:  # the mark of a move refuses it too, so only the reason shows this check
            assert "no other node of the cluster" in refusal(site, "mount", disk=1)["reason"]
        assert works(site, "open"), "a holder goes on"
        _name_another_cluster(one, "smi", "sim")
        ask(one, "policy-reload")
        assert works(site, "mount", disk=1) == (fate != "confirmed")

    check(story)
