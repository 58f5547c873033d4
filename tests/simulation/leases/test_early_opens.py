# SPDX-License-Identifier: GPL-2.0-or-later
"""Under fsconfig(2), btrfs opens and reads its members before the gate can ask."""

import pytest
from lab_site import TTL_S, ask, check, end, hold, leases, records, refusal, works

from tools.rig import labels
from tools.simulation.machine.uses import Use
from tools.simulation.scheduler import sleep, until
from tools.simulation.steps import Step
from tools.simulation.storage import MIRROR_UUID


def _label(site, generations, devices=2):
    for devid, (lun, generation) in enumerate(zip(site.luns, generations, strict=True), 1):
        lun.labels[labels.BTRFS_AT] = labels.btrfs_label(MIRROR_UUID, devices, devid, generation=generation)


def test_it_is_refused_beside_its_holder_and_moves_at_the_first_try():
    def story(site):
        _label(site, (1, 1))
        for old, new in ((0, 1), (1, 0)):
            mount = hold(site, "fsconfig", old)
            sleep(5)
            assert refusal(site, "fsconfig", new)["holder"]["node"] == site.nodes[old].name
            sleep(2)
            end(mount)
            assert works(site, "fsconfig", new)

    check(story, stack="btrfs")


@pytest.mark.parametrize("takeover", ["none", "reserve"])
def test_it_is_taken_over_at_the_first_try(takeover):
    def story(site):
        one, two = site.nodes
        _label(site, (1, 1))
        hold(site, "fsconfig")
        boot_id = one.boot.kernel.boot_id
        one.power_off()
        assert until(lambda: all(lease["liveness"] != "live" for lease in leases(two)), 2 * TTL_S, every_s=1)
        sleep(5)
        if takeover == "none":
            ask(two, "fence-confirm", node=one.name, boot_id=boot_id, force=False)
        assert works(site, "fsconfig", 1)

    def with_its_node_off(site):
        story(site)
        site.nodes[0].power_on()

    check(with_its_node_off, stack="btrfs", takeover=takeover)


@pytest.mark.parametrize(
    ("before", "after", "devices", "trusted"),
    [
        pytest.param((7, 7), (9, 9), 2, True, id="both go on"),
        pytest.param((7, 7), (9, 7), 2, True, id="the other falls behind"),
        pytest.param((3, 7), (3, 9), 2, True, id="one was outdated before"),
        pytest.param((7, 7), (7, 9), 2, False, id="the chosen one falls behind"),
        pytest.param((3, 7), (9, 7), 2, False, id="the outdated one takes its place"),
        pytest.param((7, 7), (9, 9), 1, False, id="the members change"),
    ],
)
def test_a_waiting_mount_goes_on_only_if_the_member_that_it_chose_is_still_the_newest(before, after, devices, trusted):
    def story(site):
        _label(site, before)
        holder = hold(site, "mount")
        waiter = Use(site, Step("fsconfig", 1))
        sleep(3)
        _label(site, after, devices)
        end(holder)
        assert waiter.worked() == trusted
        if not trusted:
            sleep(1)
            assert [r["remedy"] for r in records(site.nodes[1]) if r.get("effect") == "refuse"] == ["mount it again"]
            assert works(site, "fsconfig", 1)

    check(story, stack="btrfs", wait_s=15)
