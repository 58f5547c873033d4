# SPDX-License-Identifier: GPL-2.0-or-later
"""The array puts another LUN behind a number that the nodes have scanned."""

from __future__ import annotations

from lab_paths import made, moves, refusal, works

from tools.lab import pace
from tools.lab.san.fabric import ISCSI, NVME
from tools.lab.san.stacks import Layer, Stack

NUMBER = 5
WRITE = "dd if=/dev/zero bs=4k seek=30 count=1 oflag=direct conv=notrunc of="


def scanned_by(san, node, transport=ISCSI):
    volume = san.array.create("old", transport, 128, lun=NUMBER)
    san.initiators[node].rescan(transport)
    san.initiators[node].wait_for(volume)
    return Stack(Layer.BARE, volume)


def test_a_lun_behind_an_old_number_is_not_mounted_under_the_old_name(san):
    one, two = san.nodes
    stack, old = made(san, Layer.BARE, san.lun), scanned_by(san, two)
    paths = san.initiators[two].disks(old.volume)
    works(san, one, stack.mount)
    san.array.map(san.lun, NUMBER)
    mark = san.array.mark()
    for command in (f"{WRITE}{paths[0]}", old.mount):
        record = refusal(san, two, command)
        assert record["veto"] == "identity" and san.lun.lun in record["reason"], record
    assert not san.leases_on(old.volume) and not san.array.writes(node=two, since=mark)
    assert len(san.ask(two, "status")["wrong_paths"]) == len(paths)
    works(san, two, record["remedy"], 180)
    pace.until(60, lambda: len(san.initiators[two].disks(san.lun)) == 2 * len(paths), "the rescan finds nothing")
    pace.until(10, lambda: not san.ask(two, "status")["wrong_paths"], "the warning stays")
    works(san, one, stack.umount)
    moves(san, stack, two)


def test_one_wrong_path_is_enough_to_refuse(san):
    two = san.nodes[1]
    old = scanned_by(san, two)
    san.array.map(san.lun, NUMBER, portals=(2,))
    record = refusal(san, two, f"{WRITE}{old.whole}")
    assert len([disk for disk in san.initiators[two].disks(old.volume) if disk[5:] in record["remedy"]]) == 1, record
    assert not san.array.writes(san.lun)


def test_a_rescan_in_place_gives_the_map_the_lease_of_its_new_lun(san):
    one, two = san.nodes
    stack, old = made(san, Layer.BARE, san.lun), scanned_by(san, two)
    works(san, one, stack.mount)
    san.array.map(san.lun, NUMBER)
    for disk in san.initiators[two].disks(old.volume):
        two.run(f"sg_turs {disk}; echo 1 >/sys/block/{disk[5:]}/device/rescan", check=True)
    assert refusal(san, two, old.mount)["holder"]["node"] == "node-1"


def test_a_silent_path_is_asked_when_it_returns(san):
    two, initiator = san.nodes[1], san.initiators[san.nodes[1]]
    old = scanned_by(san, two)
    san.array.portal(ISCSI, 1, on=False, nodes=(2,))
    initiator.wait_for(old.volume, (2, 3))
    san.array.map(san.lun, NUMBER, portals=(1,))
    works(san, two, f"mkfs.ext4 -qF -E lazy_itable_init=0 {old.whole} && {old.mount} && sync")
    san.array.portal(ISCSI, 1, on=True)
    alarm = pace.until(60, lambda: [r for r in san.records(two) if r["kind"] == "alarm"], "no alarm")[0]
    assert san.lun.lun in alarm["reason"]
    works(san, two, f"for i in $(seq 30); do echo $i >{old.place}/$i; sync; sleep 0.2; done")
    assert not san.array.writes(san.lun)


def test_a_namespace_is_asked_too(san):
    """The kernel would learn of it by a notice of the array. This one is told to send none."""
    two = san.nodes[1]
    old = scanned_by(san, two, NVME)
    disk = two.run(f"realpath {old.whole}", check=True).out.strip()
    two.run("for c in /sys/class/nvme/*; do nvme set-feature /dev/${c##*/} -f 11 -v 0 || exit; done", check=True)
    new = san.array.create("new", NVME, 128, lun=NUMBER)
    record = refusal(san, two, f"{WRITE}{disk}")
    assert record["veto"] == "identity" and new.lun in record["reason"], record
    assert not san.array.writes(new)
    works(san, two, record["remedy"])
    san.initiators[two].rescan(NVME)
    san.initiators[two].wait_for(new)
    works(san, two, f"{WRITE}{san.initiators[two].device(new)}")
