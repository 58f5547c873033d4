# SPDX-License-Identifier: GPL-2.0-or-later
"""A record that outlives its use goes by itself, and raises no alarm meanwhile."""

from lab_site import TTL_S, ask, away, check, end, hold, leases, records, writable

from tools.simulation.conditions import Fault
from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S, begin
from tools.simulation.scheduler import sleep, until
from tools.simulation.steps import Step
from tools.simulation.storage import MIRROR_UUID


def _pool_holders(node):
    return [lease["holder"]["node"] for lease in leases(node) if "pool:" in lease["resource"]]


def _shrink_and_unmount(site):
    """Return when only the lease of the pool is left."""
    use = hold(site, "grow")
    assert until(lambda: site.etcd.records("res/name"), 10)
    end(use)  # it removes the second disk first
    assert until(lambda: not site.etcd.records("res/wwn"), 5, every_s=0.0002)


def test_a_roster_goes_that_a_dead_boot_has_written_after_the_next_one_read_it():
    def story(site):
        node = site.nodes[0]
        with node.conditions.under(Fault("stuck-writes", aim="roster")):
            Use(site, Step("mount"))
            sleep(0.5)
            node.power_off()
        sleep(TTL_S / 2)
        node.power_on()
        assert until(lambda: site.etcd.records("roster/"), 30, every_s=0.01)
        assert until(lambda: not site.etcd.records("roster/"), 2 * TTL_S + READY_S)

    check(story, takeover="reserve", ttl_s=2 * TTL_S)


def test_a_btrfs_that_grows_again_is_no_conflict_while_the_last_node_releases_its_pool():
    def story(site):
        one, two = site.nodes
        _shrink_and_unmount(site)
        with one.conditions.under(Fault("late-writes", 5, "release")):  # that of the pool
            sleep(0.5)
            hold(site, "grow", 1)
            sleep(3.2)
            assert _pool_holders(two) == [one.name]
        assert until(lambda: _pool_holders(two) == [two.name], 20, every_s=1)
        assert "conflict" not in {record["kind"] for record in records(two)}

    check(story, stack="btrfs")


def test_the_note_of_a_hung_daemon_hides_no_conflict_for_long():
    def story(site):
        one, two = site.nodes
        site.judges.warning = lambda *_: None  # the alarm is expected
        _shrink_and_unmount(site)
        with one.conditions.under(Fault("late-writes", 60, "release")):
            assert until(lambda: site.etcd.records("res/wishes"), 1)
            begin(site, Step("stop-daemon", for_s=60))
        hold(site, "grow", 1)
        two.boot.kernel.machine.btrfs(MIRROR_UUID, "sda", "sdb", missing=1)  # the other node may run that member
        assert until(lambda: "conflict" in {record["kind"] for record in records(two)}, 25, every_s=1)

    check(story, stack="btrfs")


def test_a_lease_that_is_kept_for_the_dirty_pages_of_a_cut_disk_goes_with_their_reader():
    def story(site):
        one = site.nodes[0]
        use = hold(site, "open", twist="dirty")
        with away(one):
            assert until(lambda: not writable(one), TTL_S)
            use.thread.wake()
            assert until(lambda: any("dirty pages" in str(each) for each in ask(one, "status").values()), 10)
        assert until(lambda: not site.judges.left_over("res"), 60)

    check(story, stack="partitions", takeover="cut")
