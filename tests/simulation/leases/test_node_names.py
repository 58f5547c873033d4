# SPDX-License-Identifier: GPL-2.0-or-later
"""Tests of cloned and renamed nodes."""

import contextlib
import io
import re
import shutil
from unittest import mock

import pytest
from lab_site import (
    TTL_S,
    ask,
    away,
    check,
    edit_settings,
    end,
    hold,
    leases,
    paused,
    refusal,
    restart,
    works,
    writable,
)

from enforcer.cli.main import main
from enforcer.frontend.control_client import ControlClient
from tools.simulation.conditions import Fault
from tools.simulation.judges.messages import EDITED, LAPSE
from tools.simulation.machine.node import Boot
from tools.simulation.machine.tasks import running
from tools.simulation.play import READY_S, play
from tools.simulation.scheduler import sleep, until
from tools.simulation.steps import Step
from tools.simulation.storage import Lun


def _known(node):
    return {each["node"] for each in ask(node, "node-list")["nodes"]}


def _typed(node, *words):
    """Run ``enforcer node`` against a node's daemon, and return its output."""
    with (
        mock.patch.object(ControlClient, "ask", lambda _, verb, request=None: ask(node, verb, **(request or {}))),
        contextlib.redirect_stdout(io.StringIO()) as out,
    ):
        assert main(["--debug", "node", *words]) == 0
    return out.getvalue()


def _remove_rules(node):
    """Without a rule, a disk is refused if two nodes see it."""
    (node.place / "policy.d/50-san.toml").write_text("")
    ask(node, "policy-reload")


def test_a_clone_does_not_take_the_disk_of_its_running_original():
    def story(site):
        original, clone = site.nodes
        hold(site, "mount")
        with away(original):
            clone.power_off()
            sleep(TTL_S + 1)
            shutil.copytree(original.place / "state", clone.place / "state", dirs_exist_ok=True)
            clone.boot = Boot(clone)
            edit_settings(clone, 'name = "node-1"', 'name = "node-0"')
            clone.boot.install()
            sleep(TTL_S)
            record = refusal(site, "mount", 1)
            assert writable(original) == ["sda"]
        assert record["holder"]["liveness"] == "stranded" and "two machines may have one name" in record["reason"]
        assert record["remedy"] == f"enforcer fence confirm node-0 --boot-id {original.boot.id}"

    check(story)


def test_a_renamed_node_retires_its_former_name_and_keeps_its_own_disk():
    def story(site):
        def open_own():
            with running("dd") as task:
                kernel.close(kernel.open(task, disk))

        one, two = site.nodes
        _remove_rules(two)
        kernel = two.boot.kernel
        disk = kernel.block.add_disk(Lun(7), "own")
        assert until(lambda: disk.lun.name in str(site.etcd.records("seen/node-1")), 30)
        edit_settings(two, 'name = "node-1"', 'name = "db-2"')
        restart(site, 1)
        assert "node-1" in _known(one)
        two.boot.users.spawn(open_own).join()
        assert until(lambda: _known(one) == {"node-0", "db-2"}, TTL_S + 30, every_s=1)
        two.boot.users.spawn(open_own).join()

    check(story)


def _rename(site, node=0):
    site.nodes[node].conditions.faults.append(Fault(EDITED, hits=1))
    site.nodes[node].boot.host.name = "db.example.com"
    edit_settings(site.nodes[node], "node.name =", "# node.name =")


def _findings(node, verb="status"):
    return {each["code"]: each for each in ask(node, verb)["findings"]}


def test_a_renamed_peer_without_a_fence_agent_is_a_finding_until_its_remedy_is_followed():
    def story(site):
        two = site.nodes[1]
        assert not _findings(two)
        _rename(site)
        restart(site)
        assert until(lambda: list(_findings(two)) == ["peer-without-agent"], TTL_S + 30, every_s=1)
        found = _findings(two, "cluster-status")["peer-without-agent"]
        assert found["subject"] == "db.example.com"
        edit_settings(two, "[fencing.node-0]", re.search(r"\[fencing.*?\]", found["remedy"])[0])
        restart(site, 1)
        assert until(lambda: not _findings(two), TTL_S + 30, every_s=1)

    check(story, agents="on-demand")


@pytest.mark.parametrize("has_heard", [True, False])
@pytest.mark.parametrize("restarted", [["restart"], ["kill-keeper", "restart"]], ids="+".join)
def test_a_fenced_boot_stays_fenced_under_a_new_name(has_heard, restarted):
    def story(site):
        one, two = site.nodes
        one.conditions.faults.append(Fault(LAPSE, hits=1))
        with contextlib.ExitStack() as outage:
            outage.enter_context(away(one))
            sleep(TTL_S + 2)
            ask(two, "fence-confirm", node=one.name, boot_id=one.boot.id)
            if has_heard:
                outage.close()
                sleep(READY_S)
            _rename(site)
            play(site, map(Step, restarted))
            sleep(READY_S)
        sleep(2 * READY_S)
        assert not works(site, "mount") and "confirmed fenced" in ask(one, "status")["keeper"]["detail"]
        one.power_off()
        one.power_on()
        sleep(2 * READY_S)
        assert works(site, "mount")

    check(story)


def test_an_evicted_boot_keeps_its_name_until_its_use_has_ended():
    def story(site):
        one = site.nodes[0]
        use = hold(site, "mount")
        with paused(one):
            sleep(TTL_S + 6)
            end(hold(site, "mount", 1))
        sleep(3 * READY_S)
        restart(site)  # this daemon has no lease, not even a lost one
        _rename(site)
        restart(site)
        sleep(2 * READY_S)
        assert ask(one, "status")["node"] == "node-0" and not leases(one)
        assert "evicted" in _findings(one)["reservation-missing"]["message"]
        use.thread.wake()
        assert until(lambda: not site.etcd.records("roster/"), 30, every_s=1)
        restart(site)
        assert ask(one, "status")["node"] == "db.example.com" and works(site, "mount")

    check(story, takeover="reserve")


def test_only_a_node_that_is_gone_is_retired_and_its_luns_then_count_as_shared_no_more():
    def story(site):
        one, two = site.nodes
        _remove_rules(one)
        site.judges.check = lambda: None  # it demands a lease for each writer of these LUNs
        assert "is live" in str(one.boot.verb("node-retire", node=two.name)["error"])
        two.power_off()
        sleep(TTL_S + READY_S)
        assert two.name in refusal(site, "open")["reason"]
        assert two.name in _typed(one, "list")
        _typed(one, "retire", two.name)
        assert until(lambda: works(site, "open"), 30, every_s=1)
        assert two.name not in _typed(one, "list")

    check(story)
