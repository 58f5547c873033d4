# SPDX-License-Identifier: GPL-2.0-or-later
"""The controllers of an array switch under a reservation.

Without the gate, I/O waits during a transition and then goes on by any active path: see ``test_controllers.py``.
A write by a path without its key would get a reservation conflict, so a writer without an error proves the keys too.
"""

from __future__ import annotations

import itertools
import time

import pytest
from lab_controllers import goes_on, mounts_beside_standby_paths, survives_twenty_switches, switches
from lab_paths import QUEUE_FOR_EVER, works
from lab_reserved import (
    alarms,
    can_stop,
    end,
    fails,
    filesystems,
    go_on,
    guarantees,
    nothing_left,
    paused,
    stop_at,
    unreserved,
    writer,
    writers,
)

from tools.lab import pace
from tools.lab.ends import GATE_DOWN
from tools.lab.san.fabric import PASSIVE, Access
from tools.lab.story import NotAsTold, RefusedOrLate

TRANSITION_S = 5


def succeeds(san, running):
    if running.wait(60) != 0:
        reasons = [record["reason"] for record in san.records(running.node) if record.get("effect") == "refuse"]
        late = reasons and reasons[-1].startswith("no answer within")
        raise (RefusedOrLate if late else NotAsTold)(f"{running.node.name}: {running.output()}; refusals: {reasons}")


def during_a_switch(san, node, command, to, other):
    """Begin a command while the ports are in transition. It must work at the first try."""
    with san.array.switching(to, other):
        running = node.spawn(command)
        time.sleep(TRANSITION_S)
    succeeds(san, running)


@pytest.mark.parametrize("key", ["had a key", "never had a key"])
def test_a_filesystem_goes_on_by_a_path_that_was_unavailable_while_another_still_is(reserved, key):
    """node-2 has no gate, and reads the same LUN."""
    san, (one, two) = reserved, reserved.nodes
    (stack,) = filesystems(san, san.lun)
    two.run(GATE_DOWN, check=True)

    def leave_one_path():
        san.array.set_apart(san.lun, 3, Access.UNAVAILABLE)
        san.array.controllers(Access.OPTIMIZED, Access.UNAVAILABLE)
        for node in san.nodes:
            san.initiators[node].wait_for(san.lun, (1,))

    san.array.set_apart(san.lun, 3, Access.OPTIMIZED)
    for node in san.nodes:
        node.run("for path in /sys/block/sd*; do echo 1 >$path/device/rescan; done", check=True)
        san.initiators[node].configure(QUEUE_FOR_EVER)
    if key == "never had a key":
        leave_one_path()
    works(san, one, stack.mount)
    running = writer(one, f"{stack.place}/busy")
    if key == "had a key":
        leave_one_path()
    assert len(san.reserved(two, san.lun).keys) == (3 if key == "had a key" else 1)
    time.sleep(12)  # the daemon has seen the failed paths by then, and may have taken them out of the map
    for node in san.nodes:
        works(san, node, "multipathd reconfigure")  # it finds all paths again
    time.sleep(8)
    goes_on(san, running)

    san.array.switch(2, Access.UNAVAILABLE)
    works(san, two, f"dd if={stack.device} of=/dev/null bs=4k count=1 iflag=direct")
    goes_on(san, running)
    found = san.reserved(two, san.lun)
    assert found.keys == (found.holder,) * (3 if key == "had a key" else 2)
    assert guarantees(san, san.lun) == ["reservation"] and alarms(san, one) == []
    end(running)
    works(san, one, stack.umount)
    nothing_left(san, san.lun, two)


def test_an_evicted_node_writes_nothing_by_a_path_that_was_unavailable_and_is_now_its_only_one(reserved):
    san, (one, two) = reserved, reserved.nodes
    (stack,) = filesystems(san, san.lun)
    san.let_callers_wait()
    san.array.controllers(Access.OPTIMIZED, Access.UNAVAILABLE)
    for node in san.nodes:
        san.initiators[node].wait_for(san.lun, (1, 3))
    works(san, one, stack.mount)
    running = writer(one, f"{stack.place}/busy", insist=True)
    with paused(one):
        works(san, two, stack.mount)
        successor = writer(two, f"{stack.place}/new")
        san.array.switch(2, Access.UNAVAILABLE)
        goes_on(san, successor)
    fails(running)
    pace.until(60, lambda: alarms(san, one), "it has not noticed")
    goes_on(san, successor)
    assert set((found := san.reserved(two, san.lun)).keys) == {found.holder}
    assert writers(san, san.lun) == [one.name, two.name]


@pytest.mark.parametrize("step", ["before-abilities", "before-register", "before-reserve"])
def test_a_mount_waits_for_a_transition_that_begins_during_its_verdict_and_is_reserved(reserved, step):
    san, (_, two) = reserved, reserved.nodes
    (stack,) = filesystems(san, san.lun)
    san.let_callers_wait()
    can_stop(san, two)
    mount = stop_at(two, step, stack.mount)
    with san.array.switching(2, Access.STANDBY):
        go_on(two)
        time.sleep(TRANSITION_S)
    succeeds(san, mount)
    assert guarantees(san, san.lun) == ["reservation"], unreserved(san, two)
    assert san.reserved(two, san.lun).type == "WERO"
    goes_on(san, writer(two, f"{stack.place}/busy"))


def test_standby_paths_without_a_map_refuse_no_mount_of_the_active_path_or_its_partition(reserved):
    found = mounts_beside_standby_paths(reserved)
    assert found == (["reservation"], ["reservation"]), unreserved(reserved, reserved.nodes[0])


def test_a_writer_survives_twenty_switches(reserved):
    (stack,) = filesystems(reserved, reserved.lun)
    assert survives_twenty_switches(reserved, stack) == ["reservation"]
    assert [alarms(reserved, node) for node in reserved.nodes] == [[], []]


@pytest.mark.parametrize("begins", ["umount", "mount"])
def test_a_move_that_begins_during_a_switch_works(reserved, begins):
    san, (giver, taker) = reserved, reserved.nodes
    (stack,) = filesystems(san, san.lun)
    san.let_callers_wait()
    works(san, giver, stack.mount)
    for to, other in itertools.islice(switches(), len(PASSIVE)):
        works(san, giver, f"echo {other.name} >{stack.place}/f")
        if begins == "umount":
            during_a_switch(san, giver, stack.umount, to, other)
            works(san, taker, stack.mount)
        else:
            works(san, giver, stack.umount)
            during_a_switch(san, taker, stack.mount, to, other)
        works(san, taker, f"grep -qx {other.name} {stack.place}/f")
        assert guarantees(san, san.lun) == ["reservation"], unreserved(san, taker)
        giver, taker = taker, giver
    works(san, giver, stack.umount)
    nothing_left(san, san.lun, taker)


@pytest.mark.parametrize("other", PASSIVE, ids=lambda state: state.name.lower())
def test_a_takeover_that_begins_during_a_switch_works_and_the_old_holder_writes_nothing_after_it(reserved, other):
    san, (one, two) = reserved, reserved.nodes
    (stack,) = filesystems(san, san.lun)
    san.let_callers_wait()
    works(san, one, f"{stack.mount} && echo synced >{stack.place}/f && sync -f {stack.place}")
    running = writer(one, f"{stack.place}/busy", insist=True)
    with paused(one):
        pace.until(60, lambda: [each["liveness"] for each in san.leases(two)] == ["preemptible"], "its session lasts")
        during_a_switch(san, two, stack.mount, 2, other)
        works(san, two, f"grep -qx synced {stack.place}/f")
        assert guarantees(san, san.lun) == ["reservation"], unreserved(san, two)
        successor = writer(two, f"{stack.place}/new")
    fails(running)
    san.array.switch(1, other)
    goes_on(san, successor)
    assert writers(san, san.lun) == [one.name, two.name]
