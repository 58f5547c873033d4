# SPDX-License-Identifier: GPL-2.0-or-later
"""An administrator tries a LUN, sees the keys by node, and lets a cluster manager evict a live node."""

from __future__ import annotations

import json
import sys
import tomllib

import pytest
from lab_paths import one_plain_disk, refusal, works
from lab_reserved import can_stop, end, fails, go_on, nothing_left, opens, stop_at, taken_over, writer, writes_on

from tools.lab.machines.images import CHECKOUT

both = pytest.mark.parametrize("name", ["lun", "namespace"])


def enforcer(san, node, arguments):
    done = node.run(san.cli(arguments), 180)
    print(done.out, done.err)
    return done


def tried(san, node, volume):
    """The answer, and the checks that have failed."""
    told = san.ask(node, "reservation-test", lun=volume.lun)
    print(told)
    return told, [check["name"] for check in told["checks"] if not check["ok"]]


def keys(told):
    (lun,) = told["reservations"]
    return lun["type"], [(key["node"] or "foreign" * key["foreign"], key["role"], key["holds"]) for key in lun["keys"]]


def fence(node, action, victim):
    agent = f"cd {CHECKOUT}; printf 'action={action}\\nnodename={victim}\\n' | {sys.executable} -m"
    done = node.run(f"{agent} enforcer.cli.fence_enforcer.main", 180)
    print(done.out, done.err)
    return done.rc


def test_a_trial_reports_what_the_array_can_do_and_leaves_nothing_behind(reserved):
    san, one, mark = reserved, reserved.nodes[0], reserved.array.mark()
    assert "name it already" in enforcer(san, one, f"reservation test {san.initiators[one].device(san.lun)}").out
    # LIO refuses only commands that carry data.
    for volume, kind, lacks in ((san.lun, "WERO", ["refusal"]), (san.namespace, "WE", ["persistence"])):
        told, failed = tried(san, one, volume)
        assert (told["type"], told["shared"], failed) == (kind, True, lacks)
        assert told["eviction"] == ("reset" if volume is san.lun else "abort")
        volatile = {"reservation_volatile": True} if "persistence" in lacks else {}
        assert tomllib.loads(told["setting"]) == {"lost": {"reservation": [volume.lun], **volatile}}
        nothing_left(san, volume, one)
    one_plain_disk(san, one)
    told, failed = tried(san, one, san.lun)
    assert (told["type"], told["shared"], failed) == ("WE", True, [])
    nothing_left(san, san.lun, one)
    assert san.array.writes(since=mark) == []


@both
def test_a_lun_in_use_is_not_tried_and_the_agent_evicts_its_live_writer(reserved, name):
    san, (one, two), volume = reserved, reserved.nodes, getattr(reserved, name)
    device, kind = san.initiators[one].device(volume), "WERO" if name == "lun" else "WE"
    running = writer(one, device, insist=True)
    for node, said in ((one, "this node uses it"), (two, "in use on node-1")):
        assert said in san.ask(node, "reservation-test", lun=volume.lun)["error"]
    assert keys(san.ask(two, "reservations")) == (kind, [("node-1", "writer", True)])
    assert san.ask(two, "evict-status", node="node-1")["off"] is False
    writes_on(running)

    assert fence(two, "off", "node-1") == 0
    mark = san.array.mark()
    fails(running)
    assert [fence(two, "status", "node-1"), san.array.writes(since=mark)] == [2, []]
    who = json.loads(enforcer(san, two, "who --json").out)
    assert keys(who) == (kind, [("node-1", "evicted", False), ("node-2", "idle", True)])
    end(running)
    nothing_left(san, volume, two)
    taken_over(san, one, opens(device))  # its cut ends a moment after its use


def test_a_foreign_key_is_shown_as_such_and_fails_the_trial_untouched(reserved):
    san, (one, two) = reserved, reserved.nodes
    works(san, two, f"fence_scsi -o on -k 2 -d {san.initiators[two].device(san.lun)}", 120)
    works(san, two, f"nvme resv-register --nrkey=7 --rrega=0 {san.initiators[two].device(san.namespace)}")
    for volume, kind in ((san.lun, "WERO"), (san.namespace, "")):
        before = san.reserved(two, volume)
        told, failed = tried(san, one, volume)
        assert (told["setting"], failed) == ("", ["keys"])
        assert keys(san.ask(one, "reservations", luns=[volume.lun])) == (kind, [("foreign", "", bool(kind))])
        assert san.reserved(two, volume) == before


@pytest.mark.parametrize(("name", "killed"), [("namespace", False), ("lun", True)])
def test_a_trial_keeps_others_off_and_its_keys_go_if_its_command_or_daemon_is_killed(reserved, name, killed):
    san, (one, two), volume = reserved, reserved.nodes, getattr(reserved, name)
    device = san.initiators[one].device(volume)
    can_stop(san, one)
    command = stop_at(one, "before-preempt", san.cli(f"reservation test {device}").replace("COLUMNS=110", "exec"))
    assert san.reserved(two, volume).type and "in use on node-1" in refusal(san, two, opens(device))["reason"]
    end(command)
    if killed:
        san.stop_daemon(one, "KILL")
    go_on(one)
    if killed:
        san.ready(one, daemon=san.start_daemon(one))
    nothing_left(san, volume, two)
    works(san, two, opens(device))
