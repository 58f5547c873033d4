# SPDX-License-Identifier: GPL-2.0-or-later
"""Paths come and go under a reservation. No write of the holder fails, and no path lets a deposed node write."""

from __future__ import annotations

import errno

import pytest
from lab_paths import one_plain_disk, works
from lab_reserved import (
    can_stop,
    end,
    fails,
    filesystems,
    go_on,
    nothing_left,
    opens,
    paused,
    stop_at,
    taken_over,
    writer,
    writers,
    writes_on,
)

from tools.lab import pace
from tools.lab.san.fabric import ISCSI, NVME


def only_by(san, node, running, portal):
    """Leave the writer one path for a while."""
    for other in {1, 2, 3} - {portal}:
        san.array.portal(ISCSI, other, on=False, nodes=(1,))
    san.initiators[node].wait_for(san.lun, (portal,))
    writes_on(running)
    for other in {1, 2, 3} - {portal}:
        san.array.portal(ISCSI, other, on=True, nodes=(1,))


def test_a_path_that_was_down_at_the_grant_and_a_new_login_carry_writes(reserved):
    san, (one, two) = reserved, reserved.nodes
    stacks, initiator = filesystems(san), san.initiators[one]
    for transport in (ISCSI, NVME):
        san.array.portal(transport, 2, on=False, nodes=(1,))
    initiator.wait_for(san.lun, (1, 3))
    initiator.wait_for(san.namespace, (1,))
    works(san, one, " && ".join(stack.mount for stack in stacks))
    on_lun, on_namespace = (writer(one, f"{stack.place}/busy") for stack in stacks)
    assert len(san.reserved(two, san.lun).keys) == 2
    since = san.now_ns(one)
    works(san, one, "multipathd reconfigure all")  # it finds the dead path again
    pace.until(30, lambda: san.new_records(one, since, least=0), "it loads no table")
    writes_on(on_lun)
    assert "refuse" not in [record.get("effect") for record in san.new_records(one, since, least=0)]

    for transport in (ISCSI, NVME):
        san.array.portal(transport, 2, on=True, nodes=(1,))
    for stack in stacks:
        initiator.wait_for(stack.volume)
    initiator.logout(NVME, 1)
    only_by(san, one, on_lun, 2)
    writes_on(on_namespace)

    initiator.wait_for(san.lun)
    initiator.logout(ISCSI, 1)
    initiator.wait_for(san.lun, (2, 3))
    initiator.login(ISCSI, 1)
    initiator.wait_for(san.lun)
    initiator.logout(ISCSI, 2, 3)
    writes_on(on_lun)

    for stack, running in zip(stacks, (on_lun, on_namespace), strict=True):
        end(running)
        works(san, one, stack.umount)
        nothing_left(san, stack.volume, two)


def test_a_map_that_began_with_one_path_writes_by_a_second(reserved):
    san, (one, _) = reserved, reserved.nodes
    (stack,), initiator = filesystems(san, san.lun), san.initiators[one]
    initiator.logout(ISCSI, 2, 3)
    initiator.wait_for(san.lun, (1,))
    works(san, one, stack.mount)
    running = writer(one, f"{stack.place}/busy")
    initiator.login(ISCSI, 3)
    initiator.wait_for(san.lun, (1, 3))
    initiator.logout(ISCSI, 1)
    writes_on(running)


def test_the_reservation_of_a_bare_disk_ends_after_a_new_login(reserved):
    san, (one, two) = reserved, reserved.nodes
    running = writer(one, one_plain_disk(san, one), insist=True)
    assert san.reserved(two, san.lun).type == "WE"
    san.initiators[one].logout(ISCSI, 1)
    san.initiators[one].login(ISCSI, 1)
    end(running)
    nothing_left(san, san.lun, two)


@pytest.mark.parametrize("step", ["before-register", "after-register", "after-admit"])
def test_a_holder_that_is_paused_while_it_admits_a_path_writes_nothing_by_that(reserved, step):
    san, (one, two) = reserved, reserved.nodes
    initiator, device = san.initiators[one], san.initiators[one].device(san.lun)
    can_stop(san, one)
    initiator.logout(ISCSI, 3)
    initiator.wait_for(san.lun, (1, 2))
    running = writer(one, device, insist=True)
    stop_at(one, step, "iscsiadm -m node --login")
    with paused(one):
        taken_over(san, two, opens(device))
        san.wait_unleased(san.lun)
    go_on(one)
    fails(running)
    pace.until(30, lambda: len(set(san.reserved(two, san.lun).keys)) == 1, lambda: san.reserved(two, san.lun))
    if step != "after-admit":  # that table was permitted, but the preemption has removed the path's key
        assert 3 not in initiator.portals(san.lun)
    initiator.logout(ISCSI, 1, 2)
    assert running.runs_after(2)
    assert writers(san, san.lun) == [one.name, two.name]


def test_an_old_key_on_a_dead_path_goes_with_a_takeover(reserved):
    san, (one, two) = reserved, reserved.nodes
    initiator, device = san.initiators[one], san.initiators[one].device(san.lun)
    running = writer(one, device, insist=True)
    old = san.reserved(two, san.lun).holder ^ 1
    initiator.logout(ISCSI, 3)
    initiator.login(ISCSI, 3)
    initiator.wait_for(san.lun)
    last = max(initiator.disks(san.lun), key=lambda disk: int(one.get(f"/sys/block/{disk[5:]}/diskseq")))
    by_path = writer(one, last, insist=True)  # the daemon keeps a path that has died out of an evicted node's map
    works(san, one, f"sg_persist -n --out --register-ignore --param-aptpl --param-sark={old:x} {last}")
    san.array.portal(ISCSI, 3, on=False, nodes=(1,))
    assert old in san.reserved(two, san.lun).keys
    with paused(one):
        taken_over(san, two, opens(device))
        (member,) = (each for each in san.roster(san.lun) if each["node"] == "node-2")
        assert set(san.reserved(two, san.lun).keys) == {int(member["key"], 16)}
        mark = san.array.mark()
    san.array.portal(ISCSI, 3, on=True, nodes=(1,))
    conflict = f"failed {errno.EBADE}"
    pace.until(60, lambda: conflict in by_path.output(), lambda: f"no reservation conflict: {by_path.output()[-200:]}")
    failed = running.output().count("failed")
    pace.until(30, lambda: running.output().count("failed") > failed, "the writer on the map has got no error")
    assert san.array.writes(node=one, since=mark) == []
