# SPDX-License-Identifier: GPL-2.0-or-later
"""Paths go and return, and no failover waits for us."""

from __future__ import annotations

import pytest
from lab_paths import made, moves, one_plain_disk, refusal, works

from tools.lab import pace
from tools.lab.san.fabric import ISCSI, NVME, PORTALS
from tools.lab.san.stacks import Layer


@pytest.mark.parametrize("transport", [ISCSI, NVME])
def test_a_lease_is_released_while_a_path_is_down(san, transport):
    one, two = san.nodes
    stack = made(san, Layer.BARE, san.lun if transport == ISCSI else san.namespace)
    works(san, one, stack.mount)
    san.array.portal(transport, 1, on=False)
    for node in san.nodes:
        san.initiators[node].wait_for(stack.volume, PORTALS[transport][1:])
    if transport == ISCSI:
        down = "grep -q transport-offline /sys/block/sd*/device/state"
        pace.until(30, lambda: one.run(down).ok, "the path can still be opened")
    works(san, one, f"touch {stack.place}/f && {stack.umount}")
    moves(san, stack, two)


def test_a_lease_is_released_although_the_only_path_is_down(san):
    one = san.nodes[0]
    disk = one_plain_disk(san, one)
    state = f"/sys/block/{disk.removeprefix('/dev/')}/device/state"
    works(san, one, f"exec 9<>{disk} && mkfs.ext4 -qF {disk} && echo offline >{state}")
    san.wait_unleased(san.lun)


def test_a_path_that_is_down_with_dirty_pages_keeps_the_lease_and_everybody_learns_why(san):
    one, two = san.nodes
    stack, path = made(san, Layer.BARE, san.lun), san.initiators[one].disks(san.lun)[0]
    name, mark = path.removeprefix("/dev/"), san.array.mark()
    dirty = f"dd if=/dev/zero of={path} bs=4k seek=30000 count=1 conv=notrunc"
    works(san, one, f"exec 9<>{stack.whole} && {dirty} && echo offline >/sys/block/{name}/device/state")
    why = f"{name} could not be written back"
    pace.until(30, lambda: san.ask(one, "status")["kept"], "no lease is kept")
    assert not san.array.writes(since=mark), "the page is written, so this proves nothing"
    for command in ("status", "who", f"who {path}"):
        shown = " ".join(works(san, one, san.cli(command)).out.split())
        assert why in shown and "all layers agree" not in shown, shown
    assert 'enforcer_leases_kept{cause="unwritten"} 1\n' in works(san, one, san.cli("metrics")).out
    pace.until(30, lambda: why in str(san.ask(two, "who")["disagreements"]), "node-2 does not hear of it")
    assert why in refusal(san, two, stack.mount)["reason"]
    one.run(f"echo running >/sys/block/{name}/device/state", check=True)
    moves(san, stack, two)


@pytest.mark.parametrize("transport", [ISCSI, NVME])
def test_a_disk_that_went_away_while_mounted_can_be_mounted_under_its_new_name(san, transport):
    one, initiator = san.nodes[0], san.initiators[san.nodes[0]]
    volume = san.lun if transport == ISCSI else san.namespace

    def name():
        found = initiator.disks(volume) or one.run(f"realpath -e {initiator.device(volume)}").out.split()
        return found[0] if found else None

    old = one_plain_disk(san, one) if transport == ISCSI else name()
    works(san, one, f"mkfs.ext4 -qF {old} && mount {old} /run/m")
    ways = (1,) if transport == ISCSI else ()
    initiator.logout(transport, *ways)
    initiator.login(transport, *ways)
    new = pace.until(30, name, "the disk does not return")
    assert new != old
    works(san, one, "udevadm settle && umount /run/m")
    san.wait_unleased(volume)
    works(san, one, f"mount {new} /run/m")
    assert old.removeprefix("/dev/") not in [device["name"] for device in san.ask(one, "who")["devices"]]


@pytest.mark.parametrize("mounted", [True, False], ids=["mounted", "idle"])
def test_paths_that_returned_while_no_daemon_ran_get_into_their_map(san, mounted):
    one, initiator = san.nodes[0], san.initiators[san.nodes[0]]
    stack = made(san, Layer.PARTITION, san.lun)
    works(san, one, stack.mount if mounted else "true")
    initiator.logout(ISCSI, 1)
    initiator.wait_for(san.lun, (2, 3))
    san.stop_daemon(one)
    initiator.logout(ISCSI, 2)
    initiator.login(ISCSI, 1, 2)
    pace.until(60, lambda: "giving up" in one.get("/run/multipathd.log").decode(), "multipathd does not give up")
    works(san, one, "udevadm settle")
    assert 1 not in initiator.portals(san.lun)
    san.ready(one, daemon=san.start_daemon(one))
    initiator.wait_for(san.lun, timeout_s=20)
    works(san, one, stack.umount if mounted else "true")
    moves(san, stack, san.nodes[1])
