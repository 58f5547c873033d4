# SPDX-License-Identifier: GPL-2.0-or-later
"""Types the procedures of docs/runbook.md that differ with sanlock, on two machines. The cases run in order."""

from __future__ import annotations

import lab_runbook
import pytest
from lab_runbook import DB, NEW_LOCK, OLD_LOCK, SETTINGS

from tools.lab.san.debian_pair import SANLOCK

OFF, ON = "## Switching it off", "### Switching it on again"


@pytest.fixture(scope="module")
def site(request):
    with lab_runbook.site(request.config.getoption("--kernel")) as made:
        made.etcd.stop()
        made.on_both(lambda node: made.sh(node, SANLOCK))
        yield made


def test_a_pair_is_set_up(site):
    for number, node in enumerate(site.nodes, 1):
        node.put(SETTINGS, f'[store]\nkind = "sanlock"\ndevice = "{OLD_LOCK}"\nhost_id = {number}\n')
    site.sh(site.nodes[0], f"enforcer sanlock init {OLD_LOCK}")
    site.on_both(lambda node: site.sh(node, "systemctl enable --now enforcerd"))
    site.becomes_protected(site.section(ON))


def test_a_node_that_is_off_keeps_its_lock_space_its_mount_and_its_lease(site):
    one, two = site.nodes
    site.sh(two, "systemctl start db")
    site.section(OFF)(two, "enforcer off")
    site.comes_to_find(one, "peer-unguarded")
    site.sh(one, "mount /srv/db", fails=True)
    site.sh(two, "systemctl is-active db; systemctl restart db; sanlock client gets | grep :2:")
    site.section(ON)(two, "enforcer on")
    site.becomes_protected(site.section(ON))


def test_the_lock_lun_is_replaced_and_no_order_of_the_steps_gives_a_second_writer(site):
    (one, two), types = site.nodes, site.section("### A new lock LUN")
    site.sh(two, "systemctl start db")
    types(one, "enforcer drain")
    types(one, "enforcer sanlock init DEVICE", NEW_LOCK)
    site.set(one, "device", NEW_LOCK)
    assert "node-2 holds" in types(one, "enforcer store confirm", fails=True)
    site.sh(two, "systemctl stop db")
    types(two, "enforcer drain")
    types(one, "enforcer store confirm")
    assert "peer-moved" in site.codes(two)
    site.sh(two, "mount /srv/db", fails=True)
    site.set(two, "device", NEW_LOCK)
    types(two, "enforcer store confirm")
    site.becomes_protected(types)
    for node in site.nodes:
        assert OLD_LOCK not in site.sh(node, "sanlock client gets")
        node.unplug(site.lab.disks[2], 120)
    site.sh(one, "systemctl start db; grep node-2 /srv/db/starts")
    site.sh(two, "mount /srv/db", fails=True)


def test_under_the_hold_a_mask_that_covers_the_lock_lun_does_not_keep_a_node_from_its_store(site):
    _, two = site.nodes
    mask = """sed -i 's/device = .*/device = "wwn-*" }/' /etc/enforcer/policy.d/10-site.toml"""
    site.on_both(lambda node: site.sh(node, f"{mask}; rm /etc/enforcer/policy.d/05-*; enforcer policy reload"))
    site.sh(two, "enforcer setup --hold --yes")
    two.reboot()
    assert site.sh(two, f"udevadm info -q property --property ENFORCER_HOLD --value {NEW_LOCK} {DB}").split() == [
        "free",
        "hold",
    ]
    site.sh(site.nodes[0], "systemctl stop db srv-db.mount")
    site.sh(two, "systemctl start db")
