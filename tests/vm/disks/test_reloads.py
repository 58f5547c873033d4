# SPDX-License-Identifier: GPL-2.0-or-later
"""An unguarded map stays usable for the kernel's own opens, unless a table leads it to a guarded disk."""

from __future__ import annotations

from tools.lab import pace

SET_UP = """set -e; export DM_DISABLE_UDEV=1; modprobe md_mod
for n in 5 6; do truncate -s 8M /run/own$n; losetup /dev/loop$n /run/own$n; done
dmsetup create own --table '0 8192 linear /dev/loop5 0'
dmsetup create top --table '0 8192 linear /dev/mapper/own 0'
dmsetup create alone --table '0 8192 linear /dev/loop5 8192'
echo md9 > /sys/module/md_mod/parameters/new_array; echo none > /sys/block/md9/md/metadata_version"""
#: md opens a member from inside the kernel, as ZFS does at a scrub.
KERNEL_OPENS = """set -e; cd /sys/block/md9/md
echo $(dmsetup info -c --noheadings -o major,minor {}) > new_dev; echo remove > $(echo dev-*)/state"""


def test_a_map_and_what_stands_on_it_outlast_tables_that_never_go_live(cluster, one, two, spoils):
    free = one.device(cluster.xfs)
    taken = one.device(cluster.ext4)
    two.run(f"mount {two.device(cluster.ext4)} /run/m", check=True)
    one.run(SET_UP, check=True)

    def load(name, device, start=0):
        return one.run(f"dmsetup load {name} --table '0 8192 linear {device} {start}'").ok

    def opens(name):
        return one.run(KERNEL_OPENS.format(name)).ok

    def comes_back(name):
        pace.until(20, lambda: opens(name), lambda: f"{name} stays refused: {cluster.records(one)[-1]}")

    def leased(name):
        kernel_name = one.run(f"dmsetup info -co blkdevname --noheadings {name}").out.strip()
        return cluster.state_of(one, f"/dev/{kernel_name}").get("state") == "live"

    for name, used in (("alone", "alone"), ("own", "top")):
        comes_back(used)
        for device, start in (("/dev/loop6", "nonsense"), ("/dev/missing", 0), (taken, 0)):
            assert not load(name, device, start) and opens(used), device
        assert load(name, "/dev/loop6") and opens(used)
        one.run(f"dmsetup clear {name}", check=True)
        assert opens(used)

        assert not load(name, free, "nonsense")
        one.run(f"/run/attempt open /dev/mapper/{used}", check=True)
        assert not load(name, free, "nonsense")
        comes_back(used)
        assert load(name, free)
        pace.until(20, lambda used=used: leased(used), "the waiting table is not noticed")
        one.run(f"dmsetup clear {name}", check=True)
        cluster.wait_free(one, free)
        comes_back(used)

    cluster.stop_daemon(one)
    assert not load("own", free) and load("own", "/dev/loop6") and opens("top")
    cluster.ready(one, daemon=cluster.start_daemon(one))
    assert load("own", free)
    cluster.stop_daemon(one)
    cluster.ready(one, daemon=cluster.start_daemon(one))
    one.run("dmsetup clear own", check=True)
    cluster.wait_free(one, free)
    comes_back("top")

    assert load("own", free)
    one.run("dmsetup --noudevsync resume own", check=True)
    pace.until(20, lambda: leased("top"), "the live table is not noticed")
    assert not two.run(f"/run/attempt open {two.device(cluster.xfs)}").ok
