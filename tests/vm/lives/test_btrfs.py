# SPDX-License-Identifier: GPL-2.0-or-later
"""A btrfs on several devices belongs to one node, however it has got them. The storage's log is the judge."""

from __future__ import annotations

import contextlib
import subprocess

import pytest
from lab_luns import lose, outlast_timers
from lab_pools import scene

from tools.lab import pace
from tools.lab.ends import GATE_DOWN

pytestmark = pytest.mark.usefixtures("spoils")

MKFS = "mkfs.btrfs -qKM -d raid1 -m raid1 $A $B"
MOUNT = "mount -t btrfs -o device=$B $A $M"
MOUNT_COPY = "mount -t btrfs -o device=$D $C $M"
WRITE = "mktemp -p $M; sync -f $M"


@contextlib.contextmanager
def _scene(cluster, count, mib):
    with scene(cluster, count, mib) as s:
        s.on_both(lambda node: node.run("modprobe btrfs", 120, check=True))
        yield s


def _by_device_add(s):
    s.works(s.one, "mkfs.btrfs -qKM $A; mount $A $M; btrfs device add -K $B $M")
    s.works(s.one, "btrfs balance start -dconvert=raid1 -mconvert=raid1 $M; sync -f $M")


def _before_a_restart(s):
    s.works(s.one, f"{MKFS}; {MOUNT}")
    s.restart(s.one)


def _before_the_first_start(s):
    s.one.run(GATE_DOWN, 120, check=True)
    s.works(s.one, f"{MKFS}; {MOUNT}")
    s.start(s.one)
    pace.until(30, lambda: s.holders().keys() >= {"A", "B"}, s.holders)


@pytest.mark.parametrize(
    "mount", [_by_device_add, _before_a_restart, _before_the_first_start], ids=lambda each: each.__name__[1:]
)
def test_a_mounted_mirror_is_not_split_when_each_node_loses_the_far_disk(cluster, mount):
    half = f"mount -t btrfs -o degraded $B $M; {WRITE}"
    with _scene(cluster, 2, 300) as s:
        mount(s)
        lose(s.one, s.disks["B"])
        lose(s.two, s.disks["A"])
        outlast_timers()
        marks = s.mark()
        s.run(s.two, half)
        s.works(s.one, WRITE)
        assert s.writers(marks) == {s.one}
        assert s.holders()["pool"] == s.one.name
        s.works(s.one, "umount $M")
        s.wait_holders()
        s.works(s.two, f"{half}; umount $M")


@pytest.fixture
def copied(cluster):
    """node-1 has mounted a mirror of A and B. node-2 sees only its copy, on C and D."""
    with _scene(cluster, 4, 160) as s:
        s.works(s.one, MKFS)
        s.wait_holders()
        for origin, copy in ("AC", "BD"):  # as the storage makes a snapshot
            files = f"if={s.disks[origin].image}", f"of={s.disks[copy].image}"
            subprocess.run(["dd", *files, "bs=1M", "conv=sparse,notrunc", "status=none"], check=True)
        for node, letter in zip((s.two, s.two, s.one, s.one), "ABCD", strict=True):
            lose(node, s.disks[letter])
        s.works(s.one, MOUNT)
        yield s


def _each_writes_to_its_own(s):
    marks = s.mark()
    s.on_both(lambda node: s.works(node, WRITE))
    assert [s.writers({letter: marks[letter]}) for letter in "ABCD"] == [{s.one}, {s.one}, {s.two}, {s.two}]


def test_a_copy_is_refused_beside_its_origin_until_its_rule_exempts_it(copied):
    s = copied
    marks = s.mark()
    s.refused(s.two, MOUNT_COPY)
    assert "pool_lease = false" in s.explained(s.two)
    assert s.two not in s.writers(marks)
    s.switch_off_pool_lease(s.two, "CD")
    s.works(s.two, MOUNT_COPY)
    _each_writes_to_its_own(s)
    assert not s.cluster.alarms()


def test_a_copy_that_is_mounted_already_goes_on_beside_its_origin(copied):
    s = copied
    s.two.run(GATE_DOWN, 120, check=True)
    s.works(s.two, MOUNT_COPY)
    s.start(s.two)
    outlast_timers()
    wanted = dict.fromkeys(("A", "B", "pool"), s.one.name) | dict.fromkeys("CD", s.two.name)
    pace.until(30, lambda: s.holders() == wanted, s.holders)
    _each_writes_to_its_own(s)
    s.works(s.one, "mkdir /run/again; mount -t btrfs $A /run/again")
    s.works(s.two, "mkdir /run/again; mount -t btrfs $C /run/again")
