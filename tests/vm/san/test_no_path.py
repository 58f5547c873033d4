# SPDX-License-Identifier: GPL-2.0-or-later
"""A device has lost all of its paths. What waits in it may still write, and nothing of ours waits in it."""

from __future__ import annotations

import time

import pytest
from lab_paths import QUEUE_FOR_EVER, made, moves, portals, refusal, restart, works

from tools.lab import pace
from tools.lab.san.fabric import ISCSI, NVME
from tools.lab.san.stacks import Layer

ROUNDS_S = 7  # a daemon that has begun has tried to give back all of its leases by then


def mounted_without_paths(san, stack):
    one = san.nodes[0]
    san.initiators[one].configure(QUEUE_FOR_EVER)
    works(san, one, f"{stack.mount} && echo before >{stack.place}/f && sync")
    if stack.volume.transport == ISCSI:
        san.initiators[one].logout(ISCSI)
    else:
        portals(san, NVME, on=False)
    san.initiators[one].wait_for(stack.volume, ())


def goes_on_and_moves(san, stack, mark):
    one, two = san.nodes
    if stack.volume.transport == ISCSI:
        san.initiators[one].login(ISCSI)
    else:
        portals(san, NVME, on=True)
    san.initiators[one].wait_for(stack.volume)
    works(san, one, f"echo after >>{stack.place}/f && {stack.umount}")
    assert not san.array.writes(stack.volume, two, since=mark)
    moves(san, stack, two)
    assert works(san, two, f"{stack.mount} && cat {stack.place}/f").out.split() == ["before", "after"]


@pytest.mark.parametrize(
    ("layer", "transport"),
    [
        (Layer.PARTITION, ISCSI),
        (Layer.VOLUME, ISCSI),
        (Layer.LUKS, ISCSI),
        (Layer.BARE, ISCSI),
        (Layer.VOLUME, NVME),
    ],
)
def test_a_restart_keeps_the_lease_of_what_is_mounted_without_a_path(san, layer, transport):
    one, two = san.nodes
    dead, other = (san.lun, san.namespace) if transport == ISCSI else (san.namespace, san.lun)
    stack, healthy = made(san, layer, dead), made(san, Layer.BARE, other)
    works(san, one, healthy.mount)
    mounted_without_paths(san, stack)
    before, mark = list(san.leases_on(dead)), san.array.mark()
    restart(san, one)
    works(san, one, healthy.umount)
    time.sleep(ROUNDS_S)
    assert list(san.leases_on(dead)) == before
    assert refusal(san, two, stack.mount)["holder"]["node"] == "node-1"
    moves(san, healthy, two)
    goes_on_and_moves(san, stack, mark)


def test_a_restart_keeps_the_lease_of_a_volume_whose_namespace_is_gone(san):
    one, two = san.nodes
    stack = made(san, Layer.VOLUME, san.namespace)
    works(san, one, stack.mount)
    san.initiators[one].logout(NVME)
    before = list(san.leases_on(san.namespace))
    restart(san, one)
    time.sleep(ROUNDS_S)
    assert list(san.leases_on(san.namespace)) == before
    assert refusal(san, two, stack.mount)["holder"]["node"] == "node-1"
    works(san, one, stack.umount)
    moves(san, stack, two)


def test_a_copy_of_the_mount_of_such_a_volume_keeps_no_lease_and_gets_no_disk_again(san):
    one, two = san.nodes
    stack = made(san, Layer.VOLUME, san.namespace)
    refresh = f"vgchange --refresh --devices {stack.whole}"
    works(san, one, f"{stack.mount} && sync")
    agent = one.spawn("exec unshare -m --propagation private sleep 900")
    works(san, one, f"until grep -qx sleep /proc/{agent.pid}/comm; do sleep 0.2; done; {stack.umount}")
    san.initiators[one].logout(NVME)
    mark = san.array.mark()
    san.wait_unleased(san.namespace, 60)  # the map's table must be older than a caller's deadline
    moves(san, stack, two)
    restart(san, one)
    san.initiators[one].login(NVME)
    san.initiators[one].wait_for(san.namespace)
    assert "lease was released" in refusal(san, one, refresh)["reason"]
    copy = f"/proc/{agent.pid}/root{stack.place}"
    works(san, one, f"grep -q {stack.place} /proc/{agent.pid}/mountinfo && ! dd of={copy}/f conv=fsync <<<stale")
    assert not san.array.writes(san.namespace, one, since=mark)
    agent.kill()
    pace.until(30, lambda: one.run(refresh).ok, "the map gets no disk after its use", every_s=1)
    moves(san, stack, one)


def test_a_map_gets_no_path_while_a_partition_on_it_is_mounted_without_the_lease(san):
    one, two = san.nodes
    stack = made(san, Layer.PARTITION, san.lun)
    mounted_without_paths(san, stack)
    one.spawn(f"echo stale >>{stack.place}/f && sync")
    one.link(False)

    def confirmed():
        said = san.ask(two, "fence-confirm", node="node-1", boot_id=one.boot_id, force=True)
        return said and "error" not in said

    pace.until(3 * san.ttl_s, confirmed, "the session of node-1 does not end", every_s=2)
    works(san, two, stack.mount)
    one.link(True)
    mark, since = san.array.mark(), san.now_ns(one)
    san.initiators[one].login(ISCSI, 1)

    def refused():
        return [r for r in san.new_records(one, since) if (r["kind"], r["effect"]) == ("dm-load", "refuse")]

    pace.until(60, lambda: refused() or san.initiators[one].portals(san.lun), "multipathd loads no table", every_s=1)
    assert not san.initiators[one].portals(san.lun)
    assert not san.array.writes(san.lun, one, since=mark)


def test_a_daemon_that_cannot_identify_the_lun_keeps_the_lease_and_says_why(san):
    """So it is after an upgrade from a version that did not remember the LUNs of maps."""
    one, two = san.nodes
    stack = made(san, Layer.PARTITION, san.lun)
    mounted_without_paths(san, stack)
    mark = san.array.mark()
    one.run("rm -r /run/enforcer/maps", check=True)
    restart(san, one)
    (kept,) = pace.until(30, lambda: san.ask(one, "status")["kept"], "no lease is kept")
    assert (kept["resource"], kept["cause"]) == (f"{san.lun.lun}/p1", "unknown-lun")
    assert refusal(san, two, stack.mount)["holder"]["node"] == "node-1"
    goes_on_and_moves(san, stack, mark)


@pytest.mark.parametrize("transport", [ISCSI, NVME])
def test_we_start_no_read_without_a_path(san, transport):
    one, initiator = san.nodes[0], san.initiators[san.nodes[0]]
    stack = made(san, Layer.BARE, san.lun if transport == ISCSI else san.namespace)
    initiator.configure(QUEUE_FOR_EVER)
    portals(san, transport, on=False)
    initiator.wait_for(stack.volume, ())
    number = one.run(f"stat -Lc %Hr:%Lr {stack.whole}", check=True).out.strip()
    assert "no live path" in " ".join(works(san, one, san.cli(f"who {number}")).out.split())
    assert "no live path" in refusal(san, one, stack.mount)["reason"]
    assert "no path confirms" in refusal(san, one, f"/run/attempt open {stack.whole}")["reason"]
    files = one.run("ls -l /proc/$(cat /run/enforcer/enforcerd.lock)/fd").out  # ls fails if one is closed meanwhile
    assert "/dev/fuse" in files and "/dev/dm-" not in files and "/dev/nvme" not in files
    if transport == ISCSI:
        works(san, one, f"multipath -f {stack.whole.rpartition('/')[2]}")


def test_a_mount_waits_for_a_path_as_it_would_without_us(san):
    one = san.nodes[0]
    stack = made(san, Layer.BARE, san.lun)
    paths = " ".join(disk.removeprefix("/dev/") for disk in san.initiators[one].disks(san.lun))
    one.run(f"for d in {paths}; do echo offline >/sys/block/$d/device/state; done", check=True)
    mount = one.spawn(stack.mount)
    pace.until(10, lambda: san.ask(one, "status")["waiting"], "nobody waits")
    one.run(f"for d in {paths}; do echo running >/sys/block/$d/device/state; done", check=True)
    assert mount.wait(60) == 0, san.records(one)[-2:]


def test_the_next_daemon_takes_over_from_a_killed_one_that_hangs_in_a_map(san):
    one, initiator = san.nodes[0], san.initiators[san.nodes[0]]
    stack, healthy = made(san, Layer.BARE, san.lun), made(san, Layer.BARE, san.namespace)
    initiator.configure(QUEUE_FOR_EVER)
    portals(san, ISCSI, on=False)
    one.run(stack.mount)  # its paths are silent, and the daemon does not know that yet
    initiator.wait_for(san.lun, ())
    for disk in initiator.disks(san.lun):
        one.run(f"echo 1 >/sys/block/{disk.removeprefix('/dev/')}/device/delete", check=True)
    killed = one.get("/run/enforcer/enforcerd.lock").decode().strip()
    one.run(f"kill -KILL {killed}", check=True)
    san.ready(one)  # the keeper starts it
    assert one.run(f"test -d /proc/{killed}").ok, "no thread of it hangs, so this proves nothing"
    moves(san, healthy, one)
    assert f"(pid {killed}) still has a command" in refusal(san, one, f"/run/attempt open {stack.whole}")["reason"]
    portals(san, ISCSI, on=True)
    running = "test $(grep -l LOGGED_IN /sys/class/iscsi_session/*/state | wc -l) = 3"
    pace.until(60, lambda: one.run(running).ok, "the sessions do not come back")
    one.run("iscsiadm -m session --rescan", check=True)
    initiator.wait_for(san.lun)
    pace.until(30, lambda: not one.run(f"test -d /proc/{killed}").ok, "its thread does not end")
    moves(san, stack, one)
