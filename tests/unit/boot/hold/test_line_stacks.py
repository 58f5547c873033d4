# SPDX-License-Identifier: GPL-2.0-or-later
"""A node learns from the others what to start for a line whose stack has never run on it. The daemons are real."""

from __future__ import annotations

import contextlib
import json
import time

import lab_control
import pytest
from lab_hold import ARRAY, THIN

from enforcer.boot.fstab.layers import CRYPT, MD, VOLUME, HeldLayer
from enforcer.boot.hold import line_stacks
from enforcer.boot.hold.line_stacks import LineStacks
from enforcer.frontend.control_client import ControlClient
from enforcer.model.disks import disk_facts

BOOKS, OTHER = HeldLayer(MD, "/dev/md/books", str(ARRAY)), HeldLayer(MD, "/dev/md/other", "2")
VOLUME_ON_IT = HeldLayer(VOLUME, "vg/thin")
BY_UUID, BY_NAME = "/dev/disk/by-uuid/1", "/dev/vg/thin"


def without_group(node):
    node.label("sdc", b"", "", "")
    return node


def runs_on_the_array(site, line):
    """Let node-1 run a thin volume on the mirror, and stop it."""
    one = without_group(site.one).has({"etc/fstab": line}).up()
    one.group(one.assemble("sda", "sdb"), THIN)
    one.udev("md0", MD_DEVNAME="books")
    one.link(one.activate_thin(), "disk/by-uuid/1")
    one.announce("add", *one._stack_devices())
    one.ask("hold-layers", device=BY_UUID, anew=True)
    one.stop_stacks()
    return one


def told(node, device):
    found = node.ask("hold-layers", device=device, anew=True)["layers"]
    return found and [name for _, name, *_ in found]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("theirs", "ours", "device"),
    [("UUID=1 /srv xfs noauto", "UUID=1 /srv xfs", BY_UUID), ("", "/dev/vg/thin /srv xfs", BY_NAME)],
    ids=["the same line", "no line on the holder"],
)
def test_a_standby_learns_the_layers_and_keeps_them_without_the_other_node(site, theirs, ours, device):
    two = without_group(site.two).has({"etc/fstab": ours}).up()
    assert told(two, device) is None and ("boot-unmounted", "/srv") in two.found()
    one = runs_on_the_array(site, theirs)
    assert told(two, device) == ["/dev/md/books", "vg/thin"] and two.found() == []
    assert two.event("sda")["HOLD"] == "hold"
    site.keeps_entries = False
    one.shut_down(), one.join()
    assert told(two.reboot(), device) == ["/dev/md/books", "vg/thin"]


def test_the_members_of_an_array_are_identified_by_their_labels_which_udev_may_not_know(site):
    two = site.two.has({"etc/fstab": "/dev/md/books /srv xfs noauto"})
    two.udev("sda"), two.udev("sdb")
    answer = two.up().ask("hold-layers", device="/dev/md/books", anew=True)
    assert answer["members"] == {str(ARRAY): ["/dev/sda", "/dev/sdb"]}


def test_the_layers_above_an_encrypted_device_are_distinguished_from_those_that_a_boot_starts(node):
    node.link(node.map("vault", "CRYPT-LUKS2-1-vault", node.assemble(node.disk("sda"))), "disk/by-uuid/1")
    node.has({"etc/fstab": "UUID=1 /srv xfs noauto"}).hold().remove("dm-0")
    answer = node.start().ask("hold-layers", device=BY_UUID, anew=True)
    assert (answer["layers"], answer["unlocking"]) == ([], [[CRYPT, "/dev/mapper/vault", "", False]])


def published(lines, before=None, entries=()):
    known = LineStacks(before or {}, entries, lambda _: True)
    known.record_running(lines, {})
    return line_stacks.entries(known.notes_to_keep(lines))


def below(entries, path=BY_UUID, own=None, is_here=lambda _: True):
    return LineStacks({}, entries, is_here).layers_below(path, own)


def test_the_node_that_has_seen_a_change_last_is_right():
    old = published({BY_UUID: (BOOKS, VOLUME_ON_IT)})
    new = published({BY_UUID: (OTHER, VOLUME_ON_IT)}, entries=old)
    assert below(old | new, own=(BOOKS, VOLUME_ON_IT)) == (OTHER, VOLUME_ON_IT)
    assert below(old | new | published({BY_UUID: (BOOKS, VOLUME_ON_IT)}, entries=new)) == (BOOKS, VOLUME_ON_IT)


def test_a_name_that_may_mean_another_stack_here_is_not_taken_from_a_peer():
    label = "/dev/disk/by-label/data"
    entries = published({label: (BOOKS, VOLUME_ON_IT), "/dev/md0": (BOOKS,)})
    assert below(entries, label) and not below(entries, label, is_here=lambda _: False)
    assert below(entries, label, own=(HeldLayer(VOLUME, "own/v"),)) == (HeldLayer(VOLUME, "own/v"),)
    assert below(entries, "/dev/md0") is None


@pytest.mark.parametrize(
    "layer",
    [[VOLUME, 'vg/a" || lv_name=~".', "", False], [MD, "--scan", "1", False], [MD, "/dev/md/../sda", "1", False], 1],
)
def test_a_damaged_entry_says_nothing(layer):
    (entry,) = published({BY_UUID: (BOOKS,)})
    start, _, body = entry.partition("[")
    key = json.loads(f"[{body}")[0]
    assert below([start + json.dumps([key, 1, [layer]]), entry[:-3], f"{start}{'[' * 5000}"]) is None
    assert below([entry]) == (BOOKS,)


def test_the_entries_are_bounded_and_no_version_takes_them_for_disks():
    entries = published({f"/dev/disk/by-uuid/{number}": (BOOKS, VOLUME_ON_IT) for number in range(1000)})
    assert 4096 < sum(map(len, entries)) <= 8192
    assert not disk_facts.read(entries).luns and not disk_facts.read(entries).disks


def test_a_start_waits_longer_for_its_layers_than_for_other_answers(tmp_path):
    class Slow(dict):
        def get(self, _verb):
            time.sleep(0.2)
            return {"layers": []}

    with contextlib.closing(lab_control.Daemon(tmp_path / "socket")) as daemon:
        daemon.replies, client = Slow(), ControlClient(daemon.path, timeout=0.01)
        assert client.ask("hold-layers") == {"layers": []}
