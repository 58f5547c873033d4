# SPDX-License-Identifier: GPL-2.0-or-later
"""A ZFS pool belongs to one node, and works there without tricks. The storage's log is the judge."""

from __future__ import annotations

import contextlib
import json
import tomllib

import lab_zfs
import pytest
from lab_pools import scene

from tools.lab import pace
from tools.lab.ends import GATE_DOWN
from tools.lab.promise import promise
from tools.lab.uses.guest import Drive, Guest
from tools.lab.uses.volumes import Group

CREATE = "zpool create -o cachefile=none -O mountpoint=$M tank"
IMPORT = "zpool import -d ${A}1 -d ${B}1 tank"
HEALTHY = (
    "zpool status tank | tee /run/status; if grep -qE 'DEGRADED|UNAVAIL|FAULTED|SUSPENDED' /run/status; then exit 1; fi"
)
WRITE = "touch $M/$(hostname); zpool sync tank"
EXPORT = "zpool export -a"
ALL = ("A", "B", "pool")
IN_USE = "(ZFS pool tank)"


@contextlib.contextmanager
def _empty(cluster, count):
    lab_zfs.furnish(cluster)
    with scene(cluster, count, 96) as s:
        yield s
        s.on_both(lambda node: node.alive and s.works(node, EXPORT))


@contextlib.contextmanager
def _made(cluster, count=2, vdevs="mirror $A $B"):
    with _empty(cluster, count) as s:
        s.works(s.one, f"{CREATE} {vdevs}; {EXPORT}")
        s.wait_holders()
        s.works(s.two, "for disk in $A $B ${C-} ${D-}; do partx -a $disk || true; done; udevadm settle")
        yield s


@pytest.fixture
def s(cluster):
    """An exported mirror on the whole disks A and B."""
    with _made(cluster) as made:
        yield made


def _lose_store(s):
    s.one.link(False)
    pace.until(3 * s.cluster.ttl_s, lambda: s.leases()["pool"]["liveness"] != "live", s.leases, every_s=1)


def test_a_refusal_says_who_has_the_pool_and_the_who_command_shows_its_disks(s):
    s.works(s.one, f"{IMPORT}; {WRITE}")
    marks = s.mark()
    said = s.on_terminal(s.two, "zpool import -f tank")
    print(said)
    assert "in use on node-1" in said and IN_USE in said
    assert IN_USE in s.explained(s.two)
    (pool,) = json.loads(s.works(s.two, s.cluster.cli("who tank --json")))["pools"]
    guid = s.works(s.one, "zpool get -Ho value guid tank").strip()
    assert (pool["kind"], pool["holder"], pool["resource"]) == ("zfs", "node-1", f"name:pool:zfs-{guid}")
    assert [f"/dev/{name}" for name in pool["devices"]] == [f"{name}1" for name in s.names[s.two].values()]
    assert s.two not in s.writers(marks)


def test_a_first_policy_has_one_rule_for_a_pool_with_its_cache_and_spare(cluster):
    with _made(cluster, 4, "mirror $A $B cache $C spare $D") as s:
        s.works(s.one, "zpool import tank")
        rules = tomllib.loads(s.works(s.one, cluster.cli("policy generate") + " 2>/dev/null"))["rule"]
        luns = [f"wwn-0x{disk.wwn:016x}" for disk in s.disks.values()]
        assert [rule["match"]["device"] for rule in rules if rule["id"] == "tank"] == [luns]


def test_an_import_by_cache_file_is_refused_nothing(cluster):
    with _made(cluster, 4, "mirror $A $B cache $C spare $D") as s:
        s.works(s.one, f"zpool import -o cachefile=/run/cache tank; cp /run/cache /run/boot.cache; {EXPORT}")
        s.wait_holders()
        since_ns = cluster.now_ns(s.one)
        assert s.works(s.one, "zpool import -c /run/boot.cache -aN") == ""
        s.works(s.one, HEALTHY)
        assert s.refusals(s.one, since_ns) == []
        assert s.holders() == dict.fromkeys((*"ABCD", "pool"), s.one.name)


def test_an_offline_disk_stays_with_its_pool_and_comes_back(s):
    s.works(s.one, f"{IMPORT}; zpool offline tank $B; {WRITE}")
    marks = s.mark()
    s.cluster.stop_daemon(s.one)
    s.cluster.ready(s.one, daemon=s.cluster.start_daemon(s.one))
    assert IN_USE in s.refused(s.two, "sleep 6; zpool import -f -d ${B}1 tank")[0]
    assert s.holders() == dict.fromkeys(ALL, s.one.name)
    s.works(s.one, f"zpool online tank $B; zpool wait -t resilver tank; {HEALTHY}")
    assert s.two not in s.writers(marks)


def test_a_disks_own_lease_never_admits_zfs(s, spoils):
    """B is missing when node-1 imports the pool, so node-2 can lease it."""
    s.works(s.two, f"zpool import -o cachefile=/run/cache tank; cp /run/cache /run/boot.cache; {EXPORT}")
    s.wait_holders()
    s.works(s.one, f"partx -d $B; zpool import -f tank; {WRITE}")
    marks = s.mark()
    hold = s.two.spawn(f"exec 9<>{s.names[s.two]['B']}1; exec sleep 600")
    pace.until(30, lambda: s.holders().get("B") == s.two.name, s.holders)
    assert IN_USE in s.refused(s.two, "zpool import -f -d ${B}1 tank")[0]
    assert IN_USE in s.refused(s.two, "zpool import -f -c /run/boot.cache tank")[0]
    s.cluster.stop_daemon(s.two)
    assert not s.run(s.two, "zpool import -f -d ${B}1 tank").ok
    s.cluster.ready(s.two, daemon=s.cluster.start_daemon(s.two))
    assert s.two not in s.writers(marks)

    hold.kill()
    s.wait_holders(s.one, ("A", "pool"))
    s.works(s.one, f"{EXPORT}; partx -a $B; udevadm settle; {IMPORT}; zpool wait -t resilver tank; {HEALTHY}")


def test_drain_exports_the_leased_pool_and_no_other_of_its_former_name(s):
    s.works(s.one, f"{IMPORT} renamed; truncate -s 96M /run/image; zpool create -m none tank /run/image")
    s.works(s.one, s.cluster.cli("drain"))
    assert s.works(s.one, "zpool list -Ho name").split() == ["tank"] and s.holders() == {}


def test_a_slow_creation_on_whole_disks_keeps_its_disks(cluster):
    """zpool waits for udev after each disk. Here udev stands still for longer than a lease outlives a close."""
    with _empty(cluster, 2) as s:
        s.works(s.one, f"udevadm control -s; (sleep 9; udevadm control -S) & {CREATE} mirror $A $B; wait; {HEALTHY}")
        assert s.refusals(s.one, s.since_ns[s.one]) == []
        s.wait_holders(s.one, ALL)


def test_a_pool_from_before_the_gate_is_scrubbed_and_uses_its_spare_in_an_outage(cluster, spoils):
    with _empty(cluster, 3) as s:
        s.one.run(GATE_DOWN, 120, check=True)
        s.works(s.one, f"{CREATE} mirror $A $B spare $C")
        cluster.ready(s.one, daemon=cluster.start_daemon(s.one))
        s.wait_holders(s.one, (*ALL, "C"))
        _lose_store(s)
        for _ in range(3):
            s.works(s.one, f"timeout 60 zpool scrub -w tank; {WRITE}; {HEALTHY}")
        s.works(s.one, f"zpool replace -w tank $A $C; {HEALTHY}")
        s.one.link(True)
        cluster.ready(s.one)
        pace.until(30, lambda: s.leases()["pool"]["resource"] in s.leases()["C"]["facts"], s.leases)


def test_a_scrub_goes_on_while_no_daemon_runs(s):
    s.works(s.one, IMPORT)
    s.cluster.stop_daemon(s.one)
    s.works(s.one, f"timeout 60 zpool scrub -w tank; {HEALTHY}")
    starting = s.cluster.start_daemon(s.one)
    scrubs = s.one.spawn("while [ ! -e /run/enough ]; do zpool scrub -w tank || exit; done")
    s.cluster.ready(s.one, daemon=starting)
    s.works(s.one, "touch /run/enough")
    assert scrubs.wait() == 0, scrubs.output()
    s.works(s.one, HEALTHY)


def test_the_disks_of_a_pool_with_boot_are_the_systems_own(cluster, spoils):
    with _made(cluster, 3) as s:
        s.works(s.one, f"{IMPORT}; zfs create -o mountpoint=legacy tank/boot; mount -m -t zfs tank/boot /boot")

        def reasons():
            devices = (s.names[s.one]["A"] + "1", s.names[s.one]["B"] + "1", s.names[s.one]["C"])
            return [cluster.state_of(s.one, each)["system"] for each in devices]

        pace.until(30, lambda: reasons() == ["holds /boot", "holds /boot", ""], reasons)
        s.works(s.one, "umount /boot")


def test_a_failover_with_multihost_comes_up_whole(s, spoils):
    """ZFS watches the disks for 20 s or more, closes them, and opens them again."""
    s.works(s.one, f"{IMPORT}; zpool set multihost=on tank; {WRITE}")
    boot_id = s.one.boot_id
    s.one.power_off()
    s.works(s.two, s.cluster.cli(f"fence confirm node-1 --boot-id {boot_id} --yes --force"))
    since_ns = s.cluster.now_ns(s.two)
    s.works(s.two, f"zpool import -f tank; {HEALTHY}; test -e $M/node1")
    assert s.refusals(s.two, since_ns) == []


def test_a_mirror_is_taken_over_by_a_cut_with_nobody_typing(s, spoils):
    promise(s.one, s.cluster)
    s.works(s.one, f"{IMPORT}; {WRITE}")
    assert {lease["guarantee"] for lease in s.leases().values()} == {"cut"}
    s.one.spawn("while :; do date > /run/pool/busy; zpool sync tank; sleep 0.2; done")
    s.one.link(False)
    s.works(s.two, "until zpool import -f -d ${A}1 -d ${B}1 tank; do sleep 1; done")
    marks = s.mark()
    s.works(s.two, f"{WRITE}; test -e $M/node1; {HEALTHY}")
    assert s.writers(marks) == {s.two}
    s.one.power_off()


def test_two_guests_whose_disks_hold_the_same_pool_both_run(cluster, spoils):
    with _empty(cluster, 2) as s:
        s.works(s.one, f"truncate -s 96M /run/image; {CREATE} /run/image; {EXPORT}")
        s.works(s.one, "for disk in $A $B; do dd if=/run/image of=$disk bs=1M conv=sparse,fsync; done; rm /run/image")
        guids = s.works(s.one, "for disk in $A $B; do zdb -l $disk | grep -m1 pool_guid; done").splitlines()
        assert len(guids) == 2 and guids[0] == guids[1]
        s.wait_holders()
        for node, letter in ((s.one, "A"), (s.two, "B")):
            drive = Drive(s.disks[letter], 0, lambda node, letter=letter: s.names[node][letter])
            Guest(Group(cluster), by_itself=False, drive=drive).start(node)
        assert s.holders() == {"A": s.one.name, "B": s.two.name}
        marks = s.mark()
        pace.until(30, lambda: s.writers(marks) == {s.one, s.two}, "a guest does not write")


@pytest.mark.parametrize("times", [3, pytest.param(20, marks=pytest.mark.soak)])
def test_of_two_nodes_that_import_at_once_one_gets_all_disks(cluster, times):
    with _made(cluster, 3, "mirror $A $B spare $C") as s:
        order = {s.one: "-d ${A}1 -d ${B}1 -d ${C}1", s.two: "-d ${C}1 -d ${B}1 -d ${A}1"}
        won = []
        for _ in range(times):
            marks = s.mark()
            done = s.on_both(lambda node: s.run(node, f"zpool import {order[node]} tank; {WRITE}"))
            (winner,) = [node for node in done if done[node].ok]
            s.works(winner, HEALTHY)
            assert s.holders() == dict.fromkeys((*"ABC", "pool"), winner.name)
            assert s.writers(marks) == {winner}
            s.works(winner, EXPORT)
            s.wait_holders()
            won.append(winner.name)
        print(won)
