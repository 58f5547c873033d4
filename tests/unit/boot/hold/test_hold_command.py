# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer setup --hold`` and ``--no-hold`` with the real daemon."""

from __future__ import annotations

import json

from lab_day import fits
from lab_hold import IMAGE, SYSTEM, rule, wwn

from enforcer.boot.hold import switch
from enforcer.boot.hold.hold_list import LIST, SCRIPT


def with_stacks(node):
    node.mirror(node.disk("sda")), node.group(node.disk("sdb"))
    return node.without_hold().build()


def setup(node, *words):
    said = node.run("setup", *words, "--json")
    fits(done := json.loads(said.out), "setup-hold")
    assert (said.code == 0) is done["ok"]
    return done


def is_untouched(node):
    return not switch.is_on(node.root) and not node.tools


def test_the_command_names_the_stacks_ends_the_finding_and_can_be_repeated_and_undone(recorded_commands, node):
    done = setup(with_stacks(node), "--hold")
    assert done["stacks"] == ["vg/thin, vg/pool", "the md array books"] and done["disks"] == [wwn("sda"), wwn("sdb")]
    assert done["ok"] and done["changed"] and done["rebuilt"] == [str(node.root / IMAGE)] and node.found() == []
    assert not setup(node, "--hold", "--yes")["changed"] and len(node.tools) == 1
    assert setup(node, "--no-hold", "--dry-run")["changed"] and switch.is_on(node.root)
    assert setup(node, "--no-hold")["rebuilt"] and len(node.found()) == 2 and not switch.is_on(node.root)
    assert not setup(node, "--no-hold", "--yes")["changed"] and len(node.tools) == 2
    assert recorded_commands == ["enforcer setup --hold", "enforcer setup --no-hold"]


def test_no_hold_outlasts_a_reload_and_a_restart_also_if_it_came_before_the_first_rule(node):
    node.policy(rule("audit", "wwn-*")).build().mirror(node.disk("sda"))
    assert setup(node, "--no-hold")["changed"]
    said = node.run("policy", "promote", "auditwwn")
    assert said.code == 0 and "the md array books" in said.err
    assert node.start().run("policy", "reload").code == 0 and is_untouched(node)
    assert setup(node, "--hold")["rebuilt"] and not switch.is_declined(node.root)


def test_a_dry_run_and_a_wrong_call_change_nothing(node):
    assert setup(with_stacks(node), "--hold", "--dry-run", "--yes")["changed"] and is_untouched(node)
    assert node.run("setup", "--hold", "--fstab", "--yes").code == 2 and is_untouched(node)
    assert switch.is_declined(node.root)


def test_a_tool_that_fails_is_reported_and_the_next_run_tries_again(node):
    with_stacks(node).tool_status = 3
    failure, found = setup(node, "--hold")["left"]
    assert "mkinitramfs has failed with exit code 3" in failure["message"] and "lacks the hold" in found["message"]
    node.tool_status = 0
    assert setup(node, "--hold")["ok"]
    node.tool_status = 3
    done = setup(node, "--no-hold")
    assert not done["ok"] and "keeps the hold" in done["notes"][0]
    node.tool_status = 0
    assert setup(node, "--no-hold")["rebuilt"]


def test_only_hold_replaces_an_image_that_cannot_be_read(node):
    with_stacks(node).has({IMAGE: "made by hand"})
    assert setup(node, "--no-hold")["ok"] and not node.tools
    assert setup(node, "--hold")["rebuilt"] and node.found() == []


def test_no_hold_also_takes_out_the_hold_of_0_6(node):
    with_stacks(node).build({LIST: "rules=''"})
    assert setup(node, "--no-hold")["rebuilt"] and not setup(node, "--no-hold")["changed"]


def test_a_hold_that_is_on_stays_in_the_image_while_the_devices_of_the_system_are_unknown(node):
    before = (with_stacks(node).build({LIST: "rules=''"}).root / IMAGE).read_bytes()
    (node.root / SYSTEM).unlink()
    failure, found = setup(node, "--hold")["left"]
    assert "the new one lacks the hold" in failure["message"] and "are unknown" in found["remedy"]
    assert (node.root / IMAGE).read_bytes() == before


def test_the_command_needs_the_script_and_a_daemon_that_enforces(node):
    with_stacks(node).start(audit_only=True)
    assert "only records" in node.run("setup", "--hold", "--yes").err
    (node.root / SCRIPT).unlink()
    assert "lacks" in node.run("setup", "--hold", "--yes").err and is_untouched(node)


def test_switching_the_hold_on_or_off_leaves_no_disk_waiting(node):
    with_stacks(node).has({"run/systemd/system/some": ""})
    setup(node, "--hold", "--yes")
    assert "WAITS" not in node.event("sda")
    node.stop()
    assert "WAITS" not in node.event("sda")
    (node.root / "run/udev/enforcer/released").unlink()  # a boot in which no daemon starts
    assert node.event("sda")["WAITS"] and switch.turn_off(node.root)
    assert (node.dirs["sda"] / "uevent").read_text() == "add"
