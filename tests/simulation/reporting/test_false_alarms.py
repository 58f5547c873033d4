# SPDX-License-Identifier: GPL-2.0-or-later
"""An alarm is raised if it is true, and not in the harmless case next to it. The judges fail a false one."""

import pytest
from lab_site import TTL_S, ask, away, check, end, hold, leases, paused, records, works, writable

from tools.simulation import runs
from tools.simulation.conditions import Fault
from tools.simulation.machine.block import File
from tools.simulation.machine.uses import Use
from tools.simulation.play import begin
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.steps import Step
from tools.simulation.storage import MIRROR_UUID, Setup, TemplateLun, label_btrfs
from tools.simulation.stories.story import hit


def noted(node, kind):
    return [each["reason"] for each in records(node) if each.get("kind") == kind]


def held(site):
    return sorted(
        key.rpartition("/")[2] + (" pool" if "pool" in key else "")
        for key in site.etcd.records("res/")
        if "wishes" not in key
    )


def warnings_of(story, **setup):
    """Play a story whose warnings have no cause that the judge knows, and return them."""

    def whole(site):
        heard = []
        world.wrong = lambda judge, text: heard.append(f"{judge}: {text}")
        sleep(8)
        story(site)
        return heard

    result = runs.run(whole, Setup(ttl_s=TTL_S, **setup))
    print(result.trace)
    assert not result.complaints, "\n".join(result.complaints.values())
    return result.told


def grow(site, node=0):
    mirror = hold(site, "grow", node)
    assert until(lambda: site.luns[1].labels, 10)
    return mirror


def leave_only_the_pool(site, blow):
    """Shrink a mirror to one disk, and strike its node between the releases of the disks and of the pool."""
    mirror = grow(site)
    assert until(lambda: "node-0 pool" in held(site), 10)
    end(mirror)
    assert until(lambda: held(site) == ["node-0 pool"], 10, every_s=0.0005)
    begin(site, Step(blow, for_s=1000))


@pytest.mark.parametrize("blow", ["power", "kill-daemon"])
def test_a_pools_lease_that_has_outlived_its_members_is_no_conflict(blow):
    def story(site):
        leave_only_the_pool(site, blow)
        grow(site, 1)
        sleep(2 * TTL_S)
        assert held(site) == ["node-0 pool", "node-1", "node-1"]
        assert not noted(site.nodes[1], "conflict")

    check(story, stack="btrfs")


def test_a_living_holder_of_the_pool_may_run_the_member_that_is_missing_here():
    def story(site):
        leave_only_the_pool(site, "kill-daemon")
        grow(site, 1)
        site.nodes[1].boot.kernel.machine.btrfs(MIRROR_UUID, "sda", "sdb", missing=1)
        sleep(8)

    assert "IN USE ON TWO NODES" in str(warnings_of(story, stack="btrfs"))


@pytest.mark.parametrize("blow", ["reload", "power"])
def test_a_copy_that_grows_beside_its_leased_origin_is_a_conflict(blow):
    def story(site):
        label_btrfs(site.luns)
        begin(site, Step("disk-gone", 0, for_s=1000, disk=1))
        sleep(1)
        hold(site, "mount")
        begin(site, Step(blow, for_s=1000))
        sleep(2 * TTL_S * (blow == "power"))
        two = site.nodes[1]
        hold(site, "open", 1, disk=1)
        two.boot.kernel.machine.btrfs(MIRROR_UUID, "sdb", "sda")
        assert until(lambda: "IN USE ON TWO NODES" in str(noted(two, "conflict")), 10, every_s=1)

    assert "IN USE ON TWO NODES" in str(warnings_of(story, stack="btrfs"))


def test_a_second_mount_during_a_restart_of_the_daemon_raises_no_alarm():
    def story(site):
        one = site.nodes[0]
        hold(site, "fsconfig")
        with one.conditions.under(Fault("slow", 1)):
            begin(site, Step("kill-daemon", for_s=0.1))
            assert until(lambda: not works(site, "fsconfig"), 5, every_s=0.05)
        sleep(5)
        assert not noted(one, "alarm") and "must be repeated" in str(noted(one, "adopt"))
        assert works(site, "fsconfig")

    check(story)


def test_a_second_mount_after_the_deadline_raises_the_alarm():
    def story(site):
        hold(site, "fsconfig")
        with away(site.nodes[0]):
            assert until(lambda: not works(site, "fsconfig"), 2 * TTL_S, every_s=0.25)
            assert until(lambda: "a superblock without a live lease was refused" in noted(site.nodes[0], "alarm"), 2)

    check(story, takeover="cut")


def test_a_btrfs_that_is_mounted_on_its_last_disk_is_not_called_stopped():
    def story(site):
        mirror = grow(site)
        assert until(lambda: "node-0 pool" in held(site), 10)
        tool = hold(site, "open")  # so the lease outlasts the umount
        end(mirror)
        hold(site, "mount")
        end(tool)
        begin(site, Step("disk-down", for_s=1000))
        sleep(20)
        assert "node-0 pool" in held(site)

    check(story, stack="btrfs")


def test_a_btrfs_that_is_unmounted_beside_an_open_member_is_called_stopped():
    def story(site):
        label_btrfs(site.luns)
        mirror = hold(site, "mount")
        hold(site, "open")
        end(mirror)
        site.judges.warning = lambda _, text: said.append(text)
        assert until(lambda: "has stopped, but keeps its lease" in str(said), 20)

    said = []
    check(story, stack="btrfs")


@pytest.mark.parametrize("in_use", [False, True])
def test_an_eviction_is_an_alarm_only_if_it_stops_a_use(in_use):
    def story(site):
        one, two = site.nodes
        use = hold(site, "open")
        sleep(TTL_S)
        with paused(one):
            assert until(lambda: any(each["liveness"] == "preemptible" for each in leases(two)), 40, every_s=1)
            hold(site, "open", 1)
        if not in_use:
            end(use)  # its question for the keys still hangs: it is about to learn of the eviction, and has the lease
        sleep(15 if in_use else 0.3)
        assert ("was evicted" in str(ask(one, "status")["findings"])) is in_use
        sleep(15)
        assert ("was evicted" in str(noted(one, "alarm"))) is in_use

    check(story, takeover="reserve")


@pytest.mark.parametrize("still_mounted", [False, True])
def test_a_request_that_is_overtaken_does_not_blame_a_stranger_for_the_next_holders_mount(still_mounted):
    def story(site):
        one, two = site.nodes
        assert works(site, "mount") and until(lambda: site.etcd.records("clean/"), 10)
        late = Use(site, Step("mount"))
        assert one.conditions.wait_for("flush", 10)
        with one.conditions.under(Fault("hung-disks", aim="sectors")):
            begin(site, Step("expire"))
            assert until(lambda: two.boot.verb("fence-confirm", node=one.name, boot_id=one.boot.id)["ok"], 2)
            mount = hold(site, "mount", 1)
            if not still_mounted:
                end(mount)
        assert not late.worked()
        assert one.refusals == ["its lease has gone meanwhile"]

    check(story)


def test_a_mount_by_a_stranger_is_reported():
    def story(site):
        assert works(site, "mount") and until(lambda: site.etcd.records("clean/"), 10)
        for mounted in (True, False):
            site.luns[0].mark_ext4(0, mounted=mounted)
        assert works(site, "mount", 1)

    (told,) = warnings_of(story)
    assert "sda was changed outside the cluster since node-0 unmounted it" in told


@pytest.mark.parametrize("is_copy", [False, True])
def test_a_mount_by_a_stranger_is_reported_for_a_nameless_disk_but_that_of_its_copy_is_not(is_copy):
    def story(site):
        lun = TemplateLun()
        luns = lun, TemplateLun(8) if is_copy else lun
        one, two = (x.boot.kernel.block.add_virtio(each, x.name) for x, each in zip(site.nodes, luns, strict=True))
        sleep(TTL_S)
        assert Use(site, Step("mount"), one).worked() and until(lambda: site.etcd.records("clean/"), 10, every_s=0.01)
        if not is_copy:
            sleep(2)
            lun.write()
        assert Use(site, Step("mount", 1), two).worked()

    assert ["was changed outside the cluster" in each for each in warnings_of(story)] == [True] * (not is_copy)


def test_one_lost_read_of_a_paused_daemon_is_no_outage_of_the_store():
    def story(site):
        node = site.nodes[0]
        daemon = node.boot.running["daemon"]
        with away(node):
            assert until(lambda: node.conditions.lost_s("daemon", 0.1), 6, every_s=0.01)
            daemon.stopped_until_s = world.now + 5
        sleep(14)
        assert ask(node, "status")["store"]["reachable"]

    check(story, ttl_s=30)


def test_a_new_daemon_on_an_evicted_node_claims_to_stop_no_uses_before_its_scan_has_found_one():
    def story(site):
        one = site.nodes[0]
        use = hold(site, "open")
        with away(one):
            assert until(lambda: works(site, "open", 1), 3 * TTL_S, every_s=2)
        with one.conditions.under(Fault("slow-look", 30)):
            begin(site, Step("kill-daemon", for_s=1))
            sleep(0.5)
            end(use)
            alarms = noted(one, "alarm")
            sleep(45)
        assert noted(one, "alarm") == alarms and works(site, "open")

    check(story, stack="volumes", takeover="reserve")


def test_a_counted_use_on_an_evicted_node_does_not_wait_for_that_scan():
    def story(site):
        one = site.nodes[0]
        hold(site, "open")
        with paused(one):
            assert until(lambda: works(site, "open", 1), 3 * TTL_S, every_s=2)
            one.boot.kill("daemon", 1)
        with one.conditions.under(Fault("slow-look", 60)):
            assert until(lambda: noted(one, "alarm"), 15)

    check(story, stack="volumes", takeover="reserve")


def test_a_reader_does_not_make_an_older_use_of_one_that_a_slow_scan_has_seen_before_its_end():
    def story(site):
        one = site.nodes[0]
        block = one.boot.kernel.block
        seen = Use(site, Step("open", for_s=30, until="seen"))
        sleep(1)
        with one.conditions.under(Fault("slow-look", 4)):
            begin(site, Step("reload"))
            assert seen.worked()
            block.files.append(File(block.disks()[0]))
            sleep(5)
        hold(site, "open")
        assert [lease["guarantee"] for lease in site.etcd.records("res/").values()] == ["reservation"]

    check(story, takeover="reserve")


def test_the_wish_of_a_migration_gets_no_warning_from_a_node_whose_lease_nothing_uses():
    def story(site):
        one = site.nodes[0]
        warned = []
        site.judges.warning = lambda _, text: warned.append(text)
        Use(site, Step("open"))
        hit(site, Fault("late-answers", 15, "roster"))  # it has the lease, and no writer yet
        Use(site, Step("migrate", 1))
        assert until(lambda: any(each["facts"].get("heir") for each in site.etcd.records("res/wishes/").values()), 3)
        sleep(4)
        assert not writable(one) and not [text for text in warned if "is not handed over" in text]

    check(story, stack="partitions", takeover="reserve")


def test_paths_that_do_not_answer_a_new_daemon_are_not_called_unregistered():
    def story(site):
        one = site.nodes[0]
        warned = []
        site.judges.warning = lambda _, text: warned.append(text)
        hold(site, "open")
        with one.conditions.under(Fault("hung-disks", aim="reserve")):
            begin(site, Step("kill-daemon"))
            assert until(lambda: any("no path of its map" in text for text in warned), 20)
        assert not [text for text in warned if "is registered" in text]

    check(story, stack="multipath", takeover="reserve")
