# SPDX-License-Identifier: GPL-2.0-or-later
"""A node loses its power while it holds a disk, a part of a mirror, or one side of a hand-over."""

import pytest
from lab_site import TTL_S, ask, away, check, end, hold, leases, refusal, works, writable

from tools.simulation.conditions import Fault
from tools.simulation.machine.tasks import running
from tools.simulation.scheduler import sleep, until


def test_a_member_whose_lease_may_be_taken_over_blocks_nothing():
    def story(site):
        one, two = site.nodes
        mirror = hold(site, "mount")
        hold(site, "open")
        end(mirror)
        assert until(lambda: not site.etcd.records(f"res/{site.luns[1].name}"), 30)
        one.power_off()
        assert until(lambda: {lease["liveness"] for lease in leases(two)} == {"silent"}, 60, every_s=1)
        hold(site, "mount", 1, disk=1, twist="half")
        assert writable(two) == ["sdb"]

    check(story, stack="md", takeover="cut", ttl_s=30)


class _Qemu:
    """Keeps the first volume open until it quits. Unlike a ``Use``, it leaves the moment of the switch to the test."""

    def __init__(self, node, *options):
        self.file = None
        self._kernel = node.boot.kernel
        self._thread = node.boot.users.spawn(self._run, options)
        assert until(lambda: self.file, 30)

    def _run(self, options):
        (volume,) = (each for each in self._kernel.block.devices.values() if each.name == "dm-0")
        with running("qemu-system-x86", "-uuid", f"guest-{volume.lun.name}{volume.part}", *options) as task:
            self.file = self._kernel.open(task, volume)
            self.file.direct = True
            sleep(1000)
            self._kernel.close(self.file)

    def quit(self):
        self._thread.wake()
        self._thread.join()


@pytest.mark.parametrize(("dies", "step"), [("source", "offered"), ("source", "taken"), ("target", "taken")])
def test_a_death_in_a_migration_frees_nothing(dies, step):
    def story(site):
        source, target = site.nodes
        qemus = {source: _Qemu(source)}
        qemus[source].file.writes = True
        if step == "offered":
            assert "guest" in ask(source, "handover", volume="253:0", to=target.name)
        else:
            qemus[target] = _Qemu(target, "-incoming", "tcp:0:4444")
        assert sum("handover" in lease for lease in leases(source)) == len(qemus)
        dead, left = (source, target) if dies == "source" else (target, source)
        dead.power_off()
        sleep(2)
        assert writable(left) == (["dm-0"] if left is source else [])
        if left in qemus:
            qemus[left].quit()
        assert until(lambda: [lease["liveness"] for lease in leases(left)] == ["stranded"], 3 * TTL_S, every_s=1)
        number = site.nodes.index(left)
        for start in ("guest", "migrate"):
            assert f"fence confirm {dead.name} --boot-id {dead.boot.id}" in refusal(site, start, number)["remedy"]
        ask(left, "fence-confirm", node=dead.name, boot_id=dead.boot.id)
        assert works(site, "guest", number)

    check(story, stack="volumes")


@pytest.mark.parametrize("new_boot_hangs", [False, True])
def test_a_holder_that_has_booted_again_is_switched_off_only_if_it_gets_no_session(new_boot_hangs):
    def story(site):
        one, two = site.nodes
        hold(site, "open")
        sleep(TTL_S)
        one.power_off()
        one.power_on()
        assert until(lambda: site.etcd.records("join/")[one.name]["boot_id"] == one.boot.id, TTL_S / 2)
        if new_boot_hangs:
            site.judges.evicted = lambda *_: None
        with one.conditions.under(Fault("away") if new_boot_hangs else Fault("late-answers", 4, "session")):
            assert until(lambda: one.name not in site.etcd.records("node/"), TTL_S, every_s=0.01)
            assert until(lambda: works(site, "open", 1), 20, every_s=1), two.refusals
        assert one.boot.host.on is not new_boot_hangs
        if not new_boot_hangs:
            sleep(1)  # a session that has taken so long to open is renewed before its node uses it
            hold(site, "open")
            with away(one):
                assert until(lambda: one.name not in site.etcd.records("node/"), 2 * TTL_S)
                assert until(lambda: works(site, "open", 1), 6, every_s=1), "the wait has counted as a failed fencing"

    check(story, agents="on-demand")


def test_the_retirement_of_an_evicted_node_names_the_command_that_ends_its_reservation():
    def story(site):
        one, two = site.nodes
        hold(site, "open")
        one.power_off()
        assert until(lambda: works(site, "open", 1), 3 * TTL_S, every_s=2)
        assert f"fence confirm {one.name} --boot-id {one.boot.id}" in ask(two, "node-retire", node=one.name)["note"]
        ask(two, "fence-confirm", node=one.name, boot_id=one.boot.id)
        assert until(lambda: not site.judges.left_over("res", "roster"), 60)

    check(story, takeover="reserve")
