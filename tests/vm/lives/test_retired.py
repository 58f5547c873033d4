# SPDX-License-Identifier: GPL-2.0-or-later
"""A pool has moved off a LUN. That keeps its old label, is still mapped to both nodes, and is in no rule."""

from __future__ import annotations

import lab_zfs
import pytest
from lab_luns import lose, regain
from lab_pools import scene

from tools.lab import pace

pytestmark = pytest.mark.usefixtures("spoils")


def _guard_only(s, letters):
    masks = [f"wwn-0x{s.disks[letter].wwn:016x}*" for letter in letters]
    rule = f'[[rule]]\nid = "pool"\non = ["mount", "write-open"]\nmatch.device = {masks}\n'
    for node in s.cluster.nodes:
        s.works(node, "rm /run/policy.d/*.toml")
        node.put("/run/policy.d/50-pool.toml", rule)
        assert "generation" in s.cluster.ask(node, "policy-reload")
    (other,) = set(s.disks) - set(letters)
    pace.until(30, lambda: not s.run(s.two, f": 9<>${other}").ok, "a disk without a rule is not refused")


@pytest.mark.parametrize("version", ["0.90", "1.2"])
def test_an_array_starts_without_its_retired_member_but_not_without_its_good_one(cluster, version):
    with scene(cluster, 2, 16) as s:
        s.on_both(lambda node: s.works(node, "modprobe raid1"))
        s.works(s.one, f"mdadm -C /dev/md0 -R -l1 -n2 --assume-clean -e{version} $A $B; mdadm /dev/md0 --fail $B")
        s.works(s.one, "mkfs.ext4 -qF /dev/md0; mdadm /dev/md0 --remove $B; mdadm --stop /dev/md0")
        s.wait_holders()
        s.works(s.two, 'echo "DEVICE $A $B" > /run/md.conf; mdadm --examine --brief $A >> /run/md.conf')
        assemble = "mdadm --assemble --run --scan --config /run/md.conf"
        marks = s.mark()
        _guard_only(s, "B")
        assert "refused another member" in " ".join(s.refused(s.two, assemble))
        assert not s.writers(marks)
        _guard_only(s, "A")
        s.works(s.two, f"{assemble}; mount /dev/md0 $M; umount $M; mdadm --stop --scan")
        assert not s.writers({"B": marks["B"]})


def test_a_zfs_pool_is_imported_without_its_retired_member_but_not_without_its_good_one(cluster):
    lab_zfs.furnish(cluster)
    with scene(cluster, 2, 96) as s:
        s.works(s.one, "zpool create -o cachefile=none -O mountpoint=$M tank mirror $A $B; zpool offline tank $B")
        s.works(s.one, "touch $M/new; zpool sync tank; zpool export tank")
        s.wait_holders()
        s.works(s.two, "for disk in $A $B; do partx -a $disk || true; done; udevadm settle")
        marks = s.mark()
        _guard_only(s, "B")
        s.refused(s.two, "zpool import -f tank")
        assert not s.writers(marks)
        _guard_only(s, "A")
        s.works(s.two, "zpool import tank; test -e $M/new; zpool export tank")
        assert not s.writers({"B": marks["B"]})


def test_a_btrfs_is_mounted_although_the_kernel_knows_its_retired_member(cluster):
    with scene(cluster, 2, 160) as s:
        s.on_both(lambda node: s.works(node, "modprobe btrfs"))
        s.works(s.one, "mkfs.btrfs -qKM -d raid1 -m raid1 $A $B; btrfs device scan --forget")
        lose(s.one, s.disks["B"])
        s.works(s.one, "mount -t btrfs -o degraded $A $M; btrfs balance start -f -dconvert=single -mconvert=single $M")
        s.works(s.one, "btrfs device remove missing $M; touch $M/new; umount $M")
        s.names[s.one]["B"] = regain(cluster, s.one, s.disks["B"])
        s.wait_holders()
        marks = s.mark()
        _guard_only(s, "A")
        s.works(s.two, "btrfs device scan $B $A; mount -t btrfs $A $M; test -e $M/new")
        s.wait_holders(s.two, "A")
        s.works(s.two, "umount $M")
        assert not s.writers({"B": marks["B"]})
