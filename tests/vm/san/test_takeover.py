# SPDX-License-Identifier: GPL-2.0-or-later
"""A holder stands still with its clock, and another node takes its disks without a person. The array is the judge."""

from __future__ import annotations

import pytest
from lab_paths import QUEUE_FOR_EVER, one_path, portals, refusal, works
from lab_reserved import (
    alarms,
    end,
    fails,
    filesystems,
    guarantees,
    nothing_left,
    opens,
    paused,
    roles,
    taken_over,
    unreserved,
    writer,
    writers,
    writes_on,
)

from tools.lab import pace
from tools.lab.san.fabric import ISCSI


@pytest.mark.ci
def test_a_paused_writer_is_taken_over_on_both_transports_and_writes_nothing_after_its_successor(reserved):
    san, (one, two) = reserved, reserved.nodes
    stacks = filesystems(san)
    works(san, one, " && ".join(f"{s.mount} && echo synced >{s.place}/f && sync -f {s.place}" for s in stacks))
    running = [writer(one, f"{stack.place}/busy", insist=True) for stack in stacks]
    assert [san.reserved(two, stack.volume).type for stack in stacks] == ["WERO", "WE"], unreserved(san, one)
    assert "in use on node-1" in refusal(san, two, stacks[0].mount)["reason"]

    with paused(one):
        for stack in stacks:
            taken_over(san, two, stack.mount)
            works(san, two, f"grep -qx synced {stack.place}/f && echo new >{stack.place}/g && {stack.umount}")
            san.wait_unleased(stack.volume)
            assert roles(san, stack.volume) == {"node-1": "evicted", "node-2": "idle"}

    pace.until(60, lambda: len(alarms(san, one)) == 2, lambda: alarms(san, one))
    for stack, each in zip(stacks, running, strict=True):
        fails(each)
        assert not one.run(f"touch {stack.place}/late").ok, "its filesystem takes writes into the cache"
        end(each)
        works(san, one, stack.umount)
    for stack in stacks:
        nothing_left(san, stack.volume, two)
        assert writers(san, stack.volume) == [one.name, two.name]
    works(san, one, " && ".join(f"{s.mount} && grep -qx new {s.place}/g" for s in stacks))


def test_writes_that_were_queued_without_a_path_fail_after_a_takeover(reserved):
    san, (one, two), volume = reserved, reserved.nodes, reserved.lun
    device = san.initiators[one].device(volume)
    san.initiators[one].configure(QUEUE_FOR_EVER)
    running = writer(one, device, insist=True)
    portals(san, ISCSI, on=False)
    one.link(False)
    taken_over(san, two, opens(device))
    san.wait_unleased(volume)
    assert "failed" not in running.output(), "its write waits for a path"

    portals(san, ISCSI, on=True)
    fails(running)
    one.link(True)
    pace.until(30, lambda: any(each.get("kind") == "conflict" for each in san.records(one)), "it has not noticed")
    assert "evicted" in alarms(san, one)[0]
    assert "evicted" in refusal(san, one, opens(device))["reason"]
    assert san.reserved(two, volume).type == "WERO", "the loser still has it open"
    for node in san.nodes:
        register = f"sg_persist -n --out --register-ignore --param-sark=7 {san.initiators[node].disks(volume)[0]}"
        assert "node-1 could still write" in refusal(san, node, register)["reason"]
    end(running)
    nothing_left(san, volume, two)
    assert writers(san, volume) == [one.name, two.name]


@pytest.mark.parametrize(("name", "paths"), [("lun", "all"), ("lun", "one"), ("namespace", "all")])
def test_nothing_is_permitted_while_a_write_of_the_old_holder_lies_inside_the_array(reserved, name, paths):
    """The taker's look at the disk is held too. With one path, an abort would meet that read, and hang LIO."""
    san, (one, two), volume = reserved, reserved.nodes, getattr(reserved, name)
    if paths == "one":
        one_path(san, two)
    device = san.initiators[one].device(volume)
    running = writer(one, device, insist=True)
    san.array.hold(volume)
    pace.until(
        10, lambda: (said := running.output()) and running.runs_after(1) and said == running.output(), "it writes"
    )
    one.link(False)
    san.let_callers_wait()
    taker = two.spawn(f"until {opens(device)}; do sleep 1; done")
    pace.until(san.ttl_s + 30, lambda: roles(san, volume).get("node-1") == "barred", lambda: san.roster(volume))
    assert taker.runs_after(4)
    assert roles(san, volume)["node-1"] == "barred"
    assert [key.rpartition("/")[2] for key in san.leases_on(volume)] == ["node-1"]

    san.array.let_go(volume)
    assert taker.wait(60) == 0
    fails(running)
    assert writers(san, volume) == [one.name, two.name]


def test_a_holder_whose_reservation_had_vanished_is_shut_out_after_its_successor_has_gone(reserved):
    """On NVMe nothing can prove that its writes have ended. So it is shut out, and its lease waits for a fencing."""
    san, (one, two) = reserved, reserved.nodes
    lun, namespace = devices = [san.initiators[one].device(volume) for volume in (san.lun, san.namespace)]
    running = [writer(one, device, insist=True) for device in devices]
    with paused(one):
        for volume in (san.lun, san.namespace):
            san.array.forget_reservations(volume)
        san.initiators[two].wait_for(san.lun)
        taken_over(san, two, opens(lun))
        san.wait_unleased(san.lun)
        reason = refusal(san, two, opens(namespace))["reason"]
        assert "no abort has shown" in reason and "fence confirm node-1" in reason
        mark = san.array.mark()
    for each in running:
        fails(each)
    assert san.array.writes(node=one, since=mark) == []
    for each in running:
        end(each)
    for volume in (san.lun, san.namespace):
        nothing_left(san, volume, two)


def test_an_array_that_restores_its_reservations_keeps_the_promise_and_one_that_forgets_raises_the_alarm(reserved):
    san, (one, two) = reserved, reserved.nodes
    volumes = san.lun, san.namespace
    san.initiators[one].configure(QUEUE_FOR_EVER)
    running = [writer(one, san.initiators[one].device(volume)) for volume in volumes]
    before = san.reserved(two, san.lun)
    san.array.forget_reservations(san.lun, restore=True)
    for node in san.nodes:
        san.initiators[node].wait_for(san.lun)
    writes_on(running[0])
    assert san.reserved(two, san.lun) == before
    assert guarantees(san, san.lun) == ["reservation"] and alarms(san, one) == []

    for volume in volumes:
        san.array.forget_reservations(volume)
        pace.until(60, lambda volume=volume: guarantees(san, volume) == ["none"], "the lease promises as before")
    pace.until(10, lambda: sum("has lost" in each for each in alarms(san, one)) == 2, lambda: alarms(san, one))
    assert len(san.ask(one, "status")["reservation_warnings"]) == 2
    writes_on(running[0])
    san.initiators[two].wait_for(san.lun)
    assert [san.reserved(two, volume).keys for volume in volumes] == [(), ()], "it has registered under a use"
