# SPDX-License-Identifier: GPL-2.0-or-later
"""Types the procedures of docs/runbook.md on two Debian 13 machines with etcd. The cases run in their order.

Between two cases both nodes are protected, and no disk is in use.
"""

from __future__ import annotations

import re
import shutil
import time

import lab_runbook
import pytest
from lab_runbook import DB, SETTINGS, USER, url

from tools.lab import pace
from tools.lab.servers.etcd import Member

OFF, ON, DEAD = "## Switching it off", "### Switching it on again", "## A dead node"
NO_GATE = "test ! -e /sys/fs/bpf/enforcer; test $(systemctl is-active enforcerd) = inactive"
STOP = "systemctl stop db srv-db.mount"
PAST_TTL_S = 45  # and past the cut and the reset


@pytest.fixture(scope="module")
def site(request):
    with lab_runbook.site(request.config.getoption("--kernel")) as made:
        for node, more in zip(made.nodes, ("--new", ""), strict=True):
            made.sh(node, f"enforcer setup --cluster lab --etcd {url(0)} {url(1)} {url(2)} {more}; sync")
        yield made


def confirm_as_dead(site, survivor):
    site.comes_to_find(survivor, "stranded")
    said = site.section(DEAD)(survivor, "enforcer status")
    return site.in_terminal(survivor, re.search(r"enforcer fence confirm \S+ --boot-id \S+", said)[0])


def only_this_node_gets_the_disk(site, holder):
    site.sh(holder, "systemctl start db")
    site.sh(next(node for node in site.nodes if node is not holder), "mount /srv/db", fails=True)
    site.sh(holder, STOP)


def switch_on(site, node):
    site.section(ON)(node, "enforcer on")
    site.becomes_protected(site.section(ON))


def test_while_etcd_is_down_the_gate_stays_off_a_service_starts_by_hand_and_the_peer_learns_of_it(site):
    (one, two), down, types = site.nodes, site.section("## etcd is down"), site.section(OFF)
    site.becomes_protected(down)
    site.etcd.kill()
    site.comes_to_find(two, "store-unreachable")
    assert "3 tried" in down(two, "enforcer doctor")
    site.sh(two, "systemctl start --no-block db; systemctl list-jobs | grep srv-db.mount")
    assert DB.rpartition("/")[2] in types(two, "enforcer off", answer="no", fails=True)
    site.sh(two, "systemctl is-active enforcerd")
    assert "The gate is off" in types(two, "enforcer off")
    types(two, "systemctl start db", fails=True)
    site.sh(two, "touch /srv/auto/file", fails=True)
    site.sh(two, "systemctl start enforcerd; python3 -m enforcer.install.package configure")
    site.sh(two, f"{NO_GATE}; systemctl is-active srv-auto.automount; ! findmnt -t ext4 | grep /srv")
    assert "enforcer on" in site.sh(two, "enforcer status", fails=True)
    types(two, "mount /srv/db")
    types(two, "systemctl start db")
    site.sh(two, f"mount /srv/auto; touch /srv/auto/file; umount /srv/auto; {NO_GATE}")
    site.etcd.start()
    site.comes_to_find(one, "peer-unguarded")
    assert "enforcer on" in down(one, "enforcer status --cluster")
    switch_on(site, two)
    assert re.search(r"node-2 +held", down(two, "enforcer who"))
    only_this_node_gets_the_disk(site, two)
    site.sh(two, "ls /srv/auto/file; systemctl stop srv-auto.mount")


def test_after_a_detach_only_an_explicit_start_loads_the_gate(site):
    one, two = site.nodes
    site.section(OFF)(two, "systemctl stop enforcerd && enforcerd --detach")
    site.sh(two, "systemctl start db", fails=True)
    site.sh(two, f"{NO_GATE}; mount /srv/db; systemctl start db; {STOP}; {NO_GATE}")
    site.sh(two, "systemd-run -p Requires=enforcerd.service -p After=enforcerd.service true", fails=True)
    site.comes_to_find(one, "peer-unguarded")
    site.sh(two, "systemctl start enforcerd")
    site.becomes_protected(site.section(ON))


def test_a_split_brain_is_repaired_and_its_logs_show_what_happened(site):
    (one, two), types = site.nodes, site.section("## Split brain: one device in use on two nodes")
    began = site.sh(one, "date +%FT%T; systemctl start db").strip()
    before_s = time.monotonic()
    site.section(OFF)(two, "enforcer off")
    off_s = time.monotonic()
    site.section(OFF)(two, "mount /srv/db")
    time.sleep(5)
    least_s = time.monotonic() - off_s
    site.section(ON)(two, "enforcer on")
    most_s = time.monotonic() - before_s
    site.on_both(lambda node: site.comes_to_find(node, "two-writers"))
    assert "IN USE ON TWO NODES" in types(one, "enforcer status")
    assert re.search(r"node-[12] +conflict", types(one, "enforcer who"))
    assert "/srv/db" in types(two, "enforcer uses DEVICE")
    two.power_off()
    assert "is confirmed as fenced" in confirm_as_dead(site, one)
    site.sh(one, STOP)
    pace.until(60, lambda: "two-writers" not in site.codes(one), "the conflict lasts")
    types(one, "e2fsck -fn DEVICE")
    site.sh(one, f"e2fsck -fy {DB}")
    two.start()
    site.becomes_protected(types)
    one.put("/root/node-2.jsonl", two.get("/var/log/enforcer/audit.jsonl"))
    logs = "--file /var/log/enforcer/audit.jsonl --file /root/node-2.jsonl"
    told = site.in_terminal(one, f"enforcer audit timeline {logs} --since {began}")
    (gap_s,) = re.findall(rf"NO GATE: switched off by {USER} \(enforcer off\): (\d+) s", told)
    assert least_s - 1 <= int(gap_s) <= most_s + 1
    assert re.search(r"node-1 /dev/\S+ /srv/db .*node-2 /dev/\S+ /srv/db \(found there", told)
    assert re.search(rf"node-1 boot \S+ of node-2 was confirmed as fenced \(by {USER}\)", told)


def test_a_disk_that_was_mounted_beside_a_dead_node_is_outdated_and_keeps_its_data(site):
    (one, two), types = site.nodes, site.section(ON)
    site.sh(one, "systemctl start db")
    one.power_off()
    site.sh(two, "mount /srv/db", fails=True)
    for command in ("enforcer status", "enforcer explain last", "enforcer who"):
        site.section("# Runbook")(two, command)
    for command in ("enforcer off", "mount /srv/db", "systemctl start db"):
        site.section(OFF)(two, command)
    types(two, "enforcer on")
    site.comes_to_find(two, "outdated-stack")
    assert "umount" in site.section("## An outdated stack")(two, "enforcer status")
    assert "db.service" in site.section("## An outdated stack")(two, "enforcer uses DEVICE")
    confirm_as_dead(site, two)
    site.sh(two, "echo kept > /srv/db/late; systemctl stop db")
    types(two, "umount /srv/db")
    site.sh(two, f"systemctl start db; grep kept /srv/db/late; {STOP}")
    site.section(DEAD)(two, "enforcer node retire node-1")
    one.start()
    site.becomes_protected(types)


def test_a_node_is_drained_for_maintenance_and_boots_once_without_the_gate(site):
    (one, two), types = site.nodes, site.section("## Node maintenance")
    site.sh(one, "systemctl start db")
    said = types(one, "enforcer drain", fails=True)
    assert "not released within 60 s" in said and "enforcer uses" in said and "only then" not in said
    assert "db.service" in types(one, "enforcer uses DEVICE")
    site.sh(one, "systemctl stop db")
    types(one, "enforcer drain")
    one.append = "enforcer=off"
    one.reboot()
    site.comes_to_find(two, "peer-shut-down")
    ungated = site.section("### Booting without the gate")
    assert "/srv/db" in ungated(one, "journalctl -b -g 'relies on the gate'")
    site.sh(one, "systemctl start db", fails=True)
    ungated(one, "mount /srv/db")
    site.sh(one, "systemctl start db")
    assert "reboot without enforcer=off" in site.section(ON)(one, "enforcer on", fails=True)
    one.append = ""
    one.reboot()
    types(one, "enforcer selftest")
    assert "(a boot with enforcer=off)" in site.in_terminal(one, "enforcer audit timeline")
    site.becomes_protected(site.section(ON))


def test_etcd_is_maintained_and_restored_under_a_mounted_disk(site):
    (one, _), types, etcd = site.nodes, site.section("## Restoring etcd"), site.etcd
    etcd.kill(0)
    assert url(0).removeprefix("http://") in site.section("## etcd maintenance")(one, "enforcer doctor")
    only_this_node_gets_the_disk(site, one)
    etcd.kill()
    folders = [etcd.workdir / member.name for member in etcd.members]
    for each in folders:
        shutil.copytree(each, f"{each}.copy")
    etcd.start()
    site.becomes_protected(site.section("## etcd maintenance"))
    site.sh(one, "systemctl start db")
    etcd.kill()
    for each in folders:
        shutil.rmtree(each)
        shutil.move(f"{each}.copy", each)
    etcd.start()
    site.comes_to_find(one, "store-stopped")
    assert "node-1 has reported 1 lease" in types(one, "enforcer store rebuild")
    site.becomes_protected(types)
    only_this_node_gets_the_disk(site, one)


def test_a_member_is_replaced_under_a_mounted_disk_and_then_all_of_etcd(site):
    (one, two), types = site.nodes, site.section("### A new etcd")
    site.sh(one, "systemctl start db")
    site.etcd.replace(2, Member("etcd4", site.spare_port))
    site.on_both(lambda node: site.set(node, "endpoints", [url(0), url(1), url(3)]))
    site.on_both(lambda node: types(node, "systemctl reload enforcerd"))
    assert not any(
        "WRONG" in said or "! " in said for said in site.on_both(lambda node: types(node, "enforcer doctor"))
    )
    site.becomes_protected(types)
    only_this_node_gets_the_disk(site, one)

    site.on_both(lambda node: types(node, "enforcer drain"))
    site.etcd.stop()
    site.etcd = site.new_etcd
    site.etcd.start()
    site.on_both(lambda node: site.set(node, "endpoints", [url(4)]))
    site.on_both(lambda node: types(node, "systemctl restart enforcer-keeper enforcerd"))
    types(one, "enforcer store rebuild")
    site.becomes_protected(types)
    only_this_node_gets_the_disk(site, two)


@pytest.mark.parametrize("setting", ['watchdog = "/dev/watchdog0"', 'cut = "6s"'], ids=["watchdog", "cut"])
def test_with_self_fencing_off_refuses_under_a_use_and_disarms_an_unused_disk(site, setting):
    (one, two), types = site.nodes, site.section(OFF)
    lost = f'[lost]\nhypervisor_pauses = "no"\n{setting}\n'
    two.put(SETTINGS, re.sub(r"(?ms)^\[lost\].*?(?=^\[|\Z)", "", two.get(SETTINGS).decode()) + lost)
    site.sh(two, "enforcer drain; systemctl restart enforcer-keeper enforcerd")
    site.becomes_protected(site.section(ON))
    site.sh(two, "systemctl start db")
    assert "promises self-fencing" in types(two, "enforcer off", fails=True)
    site.sh(two, f"systemctl is-active enforcerd; systemctl stop enforcerd; {STOP}")  # so the lease stays
    assert "disarmed" in types(two, "enforcer off")
    site.comes_to_find(one, "peer-unguarded")
    site.sh(one, "mount /srv/db", fails=True)
    site.etcd.kill()
    types(two, "mount /srv/db")
    time.sleep(PAST_TTL_S)
    types(two, "systemctl start db")
    site.sh(two, f"dd if=/dev/zero of=/srv/db/block count=1 conv=fsync; {STOP}")
    site.etcd.start()
    switch_on(site, two)


def test_for_a_disk_that_is_cut_already_off_advises_a_boot_and_the_disk_returns_with_etcd(site):
    (_, two), types = site.nodes, site.section("## etcd is down")
    site.sh(two, "systemctl start db")
    site.etcd.kill()
    site.comes_to_find(two, "cut-off")
    said = site.section(OFF)(two, "enforcer off", answer="no", fails=True)
    assert re.search(r"has cut off sd.*boot with enforcer=off", said)
    site.etcd.start()
    site.sh(two, STOP)
    site.becomes_protected(types)
    only_this_node_gets_the_disk(site, two)
