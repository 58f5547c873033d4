# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk that one node uses without a lease is refused to the others, and nothing else is."""

import pytest
from lab_site import TTL_S, ask, away, check, end, hold, leases, refusal, works, writable

from enforcer.model.disks.disk_facts import uses_in
from tools.rig.machine import Mount
from tools.simulation.conditions import Fault
from tools.simulation.play import READY_S, play
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.steps import Step

RULE = '[[rule]]\nid = "first"\non = ["mount", "swap", "write-open", "dm-load", "loop"]\nmatch.device = "{}"\n{}\n'


def _add_rule(node, device, line='mode = "off"'):
    (node.place / "policy.d/05-first.toml").write_text(RULE.format(device, line))
    ask(node, "policy-reload")


def _allow_unleased():
    """Every other judge stays, above all that of two writers."""
    wrong = world.wrong
    world.wrong = lambda judge, text: judge in ("no-lease", "false-record") or wrong(judge, text)


def _unguard(node):
    _allow_unleased()
    _add_rule(node, "wwn-*")


def _boot_from(node, name):
    (device,) = (x for x in node.boot.kernel.block.devices.values() if x.name == name)
    node.boot.kernel.machine.show_mounts([Mount(1, device.dev, "/", f"/dev/{name}")])
    sleep(2 * READY_S)


def _published(site):
    return sorted(str(use.resource) for use in uses_in(site.etcd.records("seen/")["node-0"]["luns"]))


def _codes(node, verb="status"):
    return [each["code"] for each in ask(node, verb)["findings"]]


@pytest.mark.parametrize(("stack", "root"), [("partitions", "sda1"), ("volumes", "dm-0"), ("disks", "sda")])
def test_the_root_filesystem_of_a_peer_is_refused_and_its_other_partition_is_not(stack, root):
    def story(site):
        _boot_from(site.nodes[0], root)
        for use in ("mount", "open"):
            assert "the system of node-0 lives on" in refusal(site, use, 1)["reason"]
        assert not site.etcd.records("turn/"), "no lease was taken for that"
        assert works(site, "mount", 1, disk=1)
        for node in site.nodes:
            _add_rule(node, f"{site.luns[0].name}*", 'mode = "enforce"\nverdict = "refuse"')
        sleep(READY_S)
        assert [_codes(node, verb) for node in site.nodes for verb in ("status", "cluster-status")] == [[]] * 4

    check(story, stack=stack)


@pytest.mark.parametrize("proof", ["fence-confirm", "fence-run", "node-retire", "boot"])
def test_the_root_lun_of_a_dead_node_can_be_repaired_after_proof(proof):
    def story(site):
        one, two = site.nodes
        _boot_from(one, "sda")
        one.power_off()
        sleep(TTL_S + 6)
        remedy = refusal(site, "fsck", 1)["remedy"]
        assert f"fence confirm node-0 --boot-id {one.boot.id}" in remedy and "node retire node-0" in remedy
        assert "stranded" not in _codes(two)
        if proof == "boot":  # from another disk
            one.power_on()
            sleep(READY_S)
        else:
            ask(two, proof, node=one.name, boot_id=one.boot.id, was_off=True)
        assert works(site, "fsck", 1)

    check(story, takeover="cut", agents="by-hand")


def test_the_use_of_a_dead_node_is_stranded_only_where_it_blocks_and_until_its_command_is_run():
    def story(site):
        one, two = site.nodes
        _unguard(one)
        hold(site, "mount")
        sleep(2 * READY_S)
        assert "stranded" not in _codes(two)
        one.power_off()
        sleep(TTL_S + 6)
        for verb in ("status", "cluster-status"):
            (found,) = (each for each in ask(two, verb)["findings"] if each["code"] == "stranded")
            assert f"fence confirm node-0 --boot-id {one.boot.id}" in found["remedy"]
        _add_rule(two, "wwn-*")
        assert "stranded" not in _codes(two)
        _add_rule(two, "wwn-*", 'mode = "enforce"')
        ask(two, "fence-confirm", node=one.name, boot_id=one.boot.id)
        assert "stranded" not in _codes(two) and works(site, "mount", 1)

    check(story, takeover="none")


def test_a_holder_is_not_refused_but_learns_that_a_peer_has_booted_from_its_disk():
    def story(site):
        hold(site, "open", 1)
        _boot_from(site.nodes[0], "sda")
        play(site, [Step("kill-daemon", 1)])
        sleep(READY_S)
        assert works(site, "mount", 1) and _codes(site.nodes[1]) == ["two-writers"]

    check(story)


def _drop_the_rule_of_a_local_disk(site):
    """Only node-0 sees the second disk, and has it mounted. Returns the disk as node-1 would get it."""
    block = site.nodes[1].boot.kernel.block
    disk = block.disks()[1]
    block.remove(disk)
    sleep(READY_S)
    play(site, [Step("restart")])  # it forgets that the peer has had that disk
    sleep(READY_S)
    hold(site, "mount", disk=1)
    _unguard(site.nodes[0])
    return disk


def test_a_local_disk_keeps_its_lease_if_there_is_no_space_to_publish_its_use(monkeypatch):
    def story(site):
        _drop_the_rule_of_a_local_disk(site)
        sleep(TTL_S)
        assert site.etcd.records("res/")

    monkeypatch.setattr("enforcer.daemon.wiring.reconcile.RESERVED_USES_BYTES", 1)
    check(story)


def test_a_disk_whose_lease_was_released_in_use_is_refused_from_that_moment():
    def story(site):
        one, two = site.nodes
        disk = _drop_the_rule_of_a_local_disk(site)
        assert until(lambda: not site.etcd.records("res/"), 20, every_s=0.001)
        with away(one):
            two.boot.kernel.block.restore(disk)
            assert "node-0 uses" in refusal(site, "mount", 1, disk=1)["reason"]
            sleep(TTL_S + 6)
            assert "may still write" in refusal(site, "mount", 1, disk=1)["reason"]

    check(story, takeover="cut")


@pytest.mark.parametrize(
    ("stack", "use"), [("disks", "open"), ("multipath", "mount"), ("volumes", "mount"), ("md", "mount")]
)
def test_a_disk_moves_at_the_first_try_from_a_node_that_does_not_guard_it(stack, use):
    def story(site):
        _unguard(site.nodes[0])
        sleep(READY_S)
        assert not _published(site), "neither a disk that it only sees, nor an idle map"
        held = hold(site, use)
        sleep(6)
        assert "node-0 uses" in refusal(site, "mount", 1)["reason"]
        end(held)
        assert works(site, "mount", 1)

    check(story, stack=stack)


def test_a_restart_of_the_daemon_hides_no_older_use():
    def story(site):
        one = site.nodes[0]
        _allow_unleased()
        (one.place / "policy.d/50-san.toml").write_text(RULE.format("wwn-*", 'mode = "off"'))
        use = hold(site, "open")
        assert until(lambda: site.etcd.records("seen/node-0") and _published(site), 10)
        with one.conditions.under(Fault("slow-look", 20)):
            play(site, [Step("kill-daemon")])
            assert not until(lambda: not _published(site), 30)
        end(use)
        assert works(site, "mount", 1)

    check(story, install_s=2 * READY_S + 1)


def test_a_use_that_ends_just_before_a_shutdown_needs_no_fencing():
    def story(site):
        one = site.nodes[0]
        _unguard(one)
        use = hold(site, "mount")
        assert until(lambda: _published(site), READY_S)
        end(use)
        one.boot.terminate()
        sleep(0.15)
        one.power_off()
        assert works(site, "mount", 1)

    check(story)


def test_neither_a_reader_nor_a_short_open_is_published():
    def story(site):
        machine = site.nodes[0].boot.kernel.machine
        _unguard(site.nodes[0])
        machine.write(machine.dirs["sda"] / "ro", "1\n")
        hold(site, "mount")
        play(site, [Step("open", for_s=1.9, disk=1)])
        assert not until(lambda: _published(site), 6)
        machine.write(machine.dirs["sda"] / "ro", "0\n")
        assert until(lambda: _published(site), READY_S)

    check(story)


@pytest.mark.parametrize("takeover", ["cut", "reserve"])
def test_a_use_that_was_cut_or_evicted_refuses_nobody(takeover):
    def story(site):
        hold(site, "mount")
        sleep(TTL_S)
        with away(site.nodes[0]):
            sleep(TTL_S + 6)
            taken = hold(site, "mount", 1)
        assert not until(lambda: _published(site), 10)
        end(taken)
        sleep(READY_S)
        assert works(site, "mount", 1)

    check(story, takeover=takeover)


def test_a_use_that_has_just_got_its_lease_is_taken_over_although_it_is_still_published():
    def story(site):
        one = site.nodes[0]
        _unguard(one)
        hold(site, "mount")
        sleep(READY_S)
        _add_rule(one, "wwn-*", 'mode = "enforce"')
        assert until(lambda: site.etcd.records("res/"), 10, every_s=0.001)
        one.power_off()
        sleep(TTL_S + 6)
        assert _published(site) and works(site, "mount", 1)
        sleep(READY_S)
        assert works(site, "mount", 1)

    check(story, takeover="cut")


def test_a_disk_that_is_off_on_all_nodes_stays_usable_by_all():
    def story(site):
        site.judges.check = site.judges.begins = lambda *_: None
        for node in site.nodes:
            _add_rule(node, site.luns[0].name)
        hold(site, "open")
        sleep(6)
        assert _published(site) and works(site, "open", 1) and not _codes(site.nodes[1])

    check(story)


def test_a_quiet_node_publishes_its_uses_only_once():
    def story(site):
        _boot_from(site.nodes[0], "sda")
        sleep(TTL_S)
        revisions = len(site.etcd._history)
        sleep(TTL_S)
        assert len(site.etcd._history) == revisions

    check(story)


def test_status_names_a_use_for_which_the_store_has_no_space(monkeypatch):
    def story(site):
        _unguard(site.nodes[0])
        for disk in (0, 1):
            hold(site, "mount", disk=disk)
        sleep(READY_S)
        assert _published(site) == [site.luns[0].name] and "uses-untold" in _codes(site.nodes[0])
        assert ask(site.nodes[0], "status")["untold_uses"] == [site.luns[1].name]

    monkeypatch.setattr("enforcer.daemon.wiring.reconcile.RESERVED_USES_BYTES", 10)
    check(story)


@pytest.mark.parametrize(("stack", "use"), [("md", "mount"), ("btrfs", "grow")])
def test_all_members_of_an_older_mirror_are_cut_if_only_one_got_its_lease(stack, use):
    def story(site):
        one = site.nodes[0]
        hold(site, use)
        assert until(lambda: site.etcd.records("res/"), 30, every_s=0.001)
        assert writable(one) == ["sda", "sdb"]
        with away(one):
            sleep(TTL_S)
            assert [x["guarantee"] for x in leases(site.nodes[1])] == ["cut"] and writable(one) == []

    check(story, stack=stack, takeover="cut", install_s=2 * READY_S + 1)


@pytest.mark.parametrize("killed", [False, True])
def test_a_late_withdrawal_does_not_erase_a_use_that_has_begun_again(killed):
    def story(site):
        one = site.nodes[0]
        on_the_way = site.network.on_the_way.values()
        site.network.let_arrive = lambda _: None
        _unguard(one)
        use = hold(site, "mount")
        sleep(2 * READY_S)
        with one.conditions.under(Fault("stuck-writes", aim="record")):
            end(use)
            assert until(lambda: any(fault for fault, _ in on_the_way), 6, every_s=0.01)
        hold(site, "mount")
        if killed:
            play(site, [Step("kill-daemon")])
        assert until(lambda: not any(fault for fault, _ in on_the_way), 20, every_s=0.01)
        assert _published(site) and "node-0" in refusal(site, "mount", 1)["reason"]

    check(story)


def test_a_dead_writer_that_only_the_roster_names_is_stranded():
    def story(site):
        one, two = site.nodes
        hold(site, "mount")
        one.power_off()
        sleep(TTL_S + 6)
        history, ttls = site.etcd.snapshot()  # as if it had died between its release and its leave
        site.etcd.restore(([*history, {key: x for key, x in history[-1].items() if "/res/" not in key}], ttls))
        sleep(READY_S)
        (boot,) = ask(two, "status")["stranded"]
        assert boot["reserved"] and not leases(two)
        ask(two, "fence-confirm", node=boot["node"], boot_id=boot["boot_id"])
        assert "stranded" not in _codes(two)

    check(story, takeover="reserve")
