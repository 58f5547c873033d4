# SPDX-License-Identifier: GPL-2.0-or-later
"""A write-protected replica is mounted to check it. When the array makes it writable, it is mounted for writing."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from lab_paths import made, refusal, restart, works

from tools.lab import pace
from tools.lab.san.fabric import ISCSI
from tools.lab.san.stacks import Layer

MAPPINGS = "/sys/kernel/config/target/iscsi/*/tpgt_*/acls/*/lun_0/write_protect"
RESCAN = "for path in /sys/block/sd*; do echo 1 >$path/device/rescan; done; udevadm settle; multipath -r"
WRITE_PROTECTION = 0x84  # a feature of NVMe


def protect(san, stack, on):
    """Change it at the array, and wait until the drivers of both nodes know."""
    if stack.volume.transport == ISCSI:
        san.array.machine.run(f"for each in {MAPPINGS}; do echo {on} >$each; done", check=True)
        look = f"{RESCAN}; udevadm settle; cd /sys/block/$(basename $(realpath {stack.whole})); cat slaves/*/ro"
    else:
        works(san, san.nodes[1], f"nvme set-feature {stack.whole} -f {WRITE_PROTECTION} --value {on}")
        look = "for each in /dev/nvme?; do nvme ns-rescan $each; done; udevadm settle; cat /sys/block/nvme*c*/ro"

    def follow(node):
        pace.until(60, lambda: set(node.run(look, 120).out.split()[-2:]) == {str(on)}, f"{node.name} does not follow")

    with ThreadPoolExecutor() as pool:
        list(pool.map(follow, san.nodes))


def writes(stack):
    return f"mount {stack.device} /run/m && touch /run/m/new"


def test_a_replica_that_was_checked_is_mounted_for_writing_under_its_lease(san):
    one, two = san.nodes
    stack = made(san, Layer.BARE, san.lun)
    protect(san, stack, 1)
    for node in san.nodes:
        works(san, node, f"mount {stack.device} /run/m && ! touch /run/m/new && umount /run/m")
    protect(san, stack, 0)
    works(san, two, writes(stack))
    assert "node-2" in refusal(san, one, writes(stack))["reason"]
    works(san, two, "umount /run/m")

    works(san, one, f"blockdev --setro {stack.device} && mount -o ro {stack.device} /run/m && umount /run/m")
    san.wait_unleased(san.lun)
    works(san, one, f"mount {stack.device} /run/m && ! touch /run/m/new && umount /run/m")


@pytest.mark.parametrize(("layer", "on"), [(Layer.BARE, "lun"), (Layer.PARTITION, "namespace")])
def test_a_reader_outlasts_the_promotion_and_a_restart_and_never_writes(san, layer, on):
    one = san.nodes[0]
    stack = made(san, layer, getattr(san, on))
    protect(san, stack, 1)
    works(san, one, f"mount -o ro {stack.device} /run/m")
    protect(san, stack, 0)
    restart(san, one)
    mark = san.array.mark()
    assert not one.run("mount -o remount,rw /run/m && touch /run/m/new").ok
    assert works(san, one, f"blockdev --getro {stack.device}").out == "1\n"
    assert not san.array.writes(stack.volume, since=mark)
    works(san, one, f"umount /run/m && {writes(stack)}")
    assert san.leases_on(stack.volume)


def test_a_volume_on_a_replica_becomes_writable_with_its_next_table(san):
    one = san.nodes[0]
    stack = made(san, Layer.VOLUME, san.lun)
    group = f"--devices {stack.whole} {stack.volume.name}"
    for node in san.nodes:
        works(san, node, f"vgchange -qan {group}")
    protect(san, stack, 1)
    works(san, one, f"""vgchange -qay --config 'activation{{read_only_volume_list=["{stack.volume.name}"]}}' {group}""")
    works(san, one, f"mount -o ro {stack.device} /run/m && umount /run/m")
    protect(san, stack, 0)
    works(san, one, f"vgchange --refresh {group} && {writes(stack)}")
