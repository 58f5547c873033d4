# SPDX-License-Identifier: GPL-2.0-or-later
"""A cut lasts on iSCSI, multipath and NVMe, whatever reconnects. It costs no reset, and it ends with the last use."""

from __future__ import annotations

import json
import time

import pytest
from lab_paths import QUEUE_FOR_EVER, made, moves, one_plain_disk, portals, works

from tools.lab import pace
from tools.lab.cluster import grants
from tools.lab.promise import promise
from tools.lab.san.fabric import ISCSI, NVME, PORT
from tools.lab.san.stacks import Layer

WRITER = """
import mmap, os, sys, time
disk, block = os.open(sys.argv[1], os.O_WRONLY | os.O_DIRECT), mmap.mmap(-1, 4096)
while True:
    try:
        os.pwrite(disk, block, int(sys.argv[2]))
    except OSError:
        pass  # no error stops it
    time.sleep(0.2)
"""
LOGS = "cd /run; tail -n 30 revoker.log enforcerd.log multipathd.log; dmsetup table; ls /sys/block enforcer/removed"
WATCH_S = 6  # the revoker looks again each second


@pytest.fixture
def one(san):
    """node-1, which promises a cut. Its maps queue writes for ever."""
    node = san.nodes[0]
    san.initiators[node].configure(QUEUE_FOR_EVER)
    promise(node, san)
    yield node
    print(node.run(LOGS).out if node.alive else node.console.read_text(errors="replace")[-6000:])


def write_for_ever(san, node, *devices):
    node.put("/run/writer.py", WRITER)
    mark, places = san.array.mark(), [number << 20 for number, _ in enumerate(devices, 1)]
    writers = [node.spawn(f"exec python3 /run/writer.py {d} {at}") for d, at in zip(devices, places, strict=True)]
    pace.until(
        60,
        lambda: {write.offset for write in san.array.writes(node=node, since=mark)} >= set(places),
        lambda: [writer.output() for writer in writers],
    )
    return writers


def promised(san, *volumes):
    return {record.value["guarantee"] for volume in volumes for record in san.leases_on(volume).values()}


def revoker(node):
    return json.loads(node.get("/run/enforcer/revoker.json"))


def lose_the_session(san, node):
    """Returns the array's mark of the moment at which the store has forgotten the node."""
    node.link(False)
    sessions = "/enforcer/lab/node/"
    pace.until(2 * san.ttl_s, lambda: f"{sessions}node-1" not in san.lab.etcd.records(sessions), "the session stays")
    mark = san.array.mark()
    assert revoker(node)["cut"]
    return mark


def get_a_session(san, node):
    node.link(True)
    pace.until(60, lambda: grants(san.ask(node, "status")), "the node gets no session")


def log_in_anew(node):
    """Drop the iSCSI connections. iscsid then sets their disks running."""

    def connections():
        return set(node.run(f"ss -Htn state established dport = :{PORT[ISCSI]} | awk '{{print $3}}'").out.split())

    before = connections()
    node.run(f"ss -Kt dport = :{PORT[ISCSI]}", check=True)
    pace.until(60, lambda: len(connections() - before) == len(before), "the connections do not come back", every_s=1)


def stays_silent(san, node, mark, boot_id):
    time.sleep(WATCH_S)
    assert not san.array.writes(node=node, since=mark)
    assert node.get("/proc/sys/kernel/random/boot_id").decode().strip() == boot_id
    assert not revoker(node)["failed"]


@pytest.mark.parametrize("daemon", ["runs", "hangs"])
def test_a_cut_of_a_map_and_a_namespace_outlasts_every_reconnection(san, one, daemon):
    initiator, boot_id, volumes = san.initiators[one], one.boot_id, (san.lun, san.namespace)
    write_for_ever(san, one, *map(initiator.device, volumes), initiator.disks(san.lun)[0])
    assert promised(san, *volumes) == {"cut"}
    if daemon == "hangs":
        one.run("echo >/run/start-enforcerd && kill -STOP $(cat /run/enforcer/enforcerd.lock)", check=True)
    mark = lose_the_session(san, one)
    log_in_anew(one)
    one.run("iscsiadm -m session --rescan", check=True)
    initiator.login(NVME)
    if daemon == "hangs":  # the keeper ends it; until then multipathd would only wait for it
        one.run("flock /run/enforcer/enforcerd.lock true", 120, check=True)
    one.run("multipathd reconfigure", 120)
    stays_silent(san, one, mark, boot_id)
    assert one.run(f"dmsetup table {initiator.device(san.lun)}", check=True).out.split()[2] == "error"
    for volume in volumes:
        take = f"dd if=/dev/zero of={initiator.device(volume)} bs=4k count=1 oflag=direct"
        works(san, san.nodes[1], f"until {take}; do sleep 0.5; done")
    assert not san.array.writes(node=one, since=mark)


def test_writes_that_wait_for_a_path_are_never_sent(san, one):
    initiator, boot_id, volumes = san.initiators[one], one.boot_id, (san.lun, san.namespace)
    write_for_ever(san, one, *map(initiator.device, volumes))
    for volume in volumes:
        portals(san, volume.transport, on=False)
    for volume in volumes:
        initiator.wait_for(volume, ())
    mark = lose_the_session(san, one)
    for volume in volumes:
        portals(san, volume.transport, on=True)
    logged_in = "test $(grep -l LOGGED_IN /sys/class/iscsi_session/*/state | wc -l) = 3"
    pace.until(90, lambda: one.run(logged_in).ok, "the sessions do not come back", every_s=1)
    initiator.login(NVME)
    one.run("iscsiadm -m session --rescan; multipathd reconfigure", 120)
    stays_silent(san, one, mark, boot_id)


def test_a_cut_of_a_plain_disk_outlasts_a_new_login_and_ends_with_its_last_use(san, one):
    initiator, boot_id = san.initiators[one], one.boot_id
    (writer,) = write_for_ever(san, one, one_plain_disk(san, one))
    assert promised(san, san.lun) == {"cut"}
    mark = lose_the_session(san, one)
    log_in_anew(one)
    stays_silent(san, one, mark, boot_id)
    get_a_session(san, one)
    writer.kill()
    pace.until(60, lambda: not revoker(one)["cut"], lambda: revoker(one))
    (disk,) = pace.until(30, lambda: initiator.disks(san.lun), "the disk does not return")
    san.wait_unleased(san.lun)
    works(san, one, f"udevadm settle && mkfs.ext4 -qF {disk} && mount {disk} /run/m")
    assert promised(san, san.lun) == {"cut"}


def test_maps_and_namespaces_come_back_after_the_umount_and_not_before(san, one):
    initiator, boot_id = san.initiators[one], one.boot_id
    stacks = made(san, Layer.PARTITION, san.lun), made(san, Layer.BARE, san.namespace)
    for stack in stacks:
        works(san, one, f"{stack.mount} && echo synced >{stack.place}/f && sync")
    mark = lose_the_session(san, one)
    get_a_session(san, one)
    one.run("iscsiadm -m session --rescan; udevadm settle; multipathd reconfigure", 120)
    stays_silent(san, one, mark, boot_id)
    assert not any(initiator.portals(stack.volume) for stack in stacks)
    for stack in stacks:
        works(san, one, stack.umount)
    for stack in stacks:
        initiator.wait_for(stack.volume)
        san.wait_unleased(stack.volume)
    assert not san.array.writes(node=one, since=mark)
    assert not san.ask(one, "status")["lost"]["cut"]
    for stack in stacks:
        assert works(san, one, f"{stack.mount} && cat {stack.place}/f").out.split() == ["synced"]
        assert promised(san, stack.volume) == {"cut"}
        works(san, one, stack.umount)
        moves(san, stack, san.nodes[1])
