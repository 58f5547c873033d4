# SPDX-License-Identifier: GPL-2.0-or-later
"""A private disk without an identity mounts at a boot, when the store is away, unless it moves between nodes."""

import asyncio

import pytest
from lab_contents import RULE, SETTLE_S, attach, boot, mount, set_policy
from lab_site import TTL_S, ask, away, check, end, restart

from enforcer.daemon.boot_hold import notes
from enforcer.daemon.claims.mobility import MobilityScanner
from enforcer.daemon.contents.lifetimes import ClaimLifetimes
from enforcer.daemon.contents.own_disks import OwnDisks
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.model.disks.resource import DevNum
from enforcer.storage.identity import system
from tools.rig import labels
from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S
from tools.simulation.scheduler import sleep, world
from tools.simulation.steps import Step
from tools.simulation.storage import TemplateLun

FSTAB = {"etc/fstab": "/dev/vdb /data ext4 x-enforcer\n"}


def boot_with(node, luns, grown=(), files=None):
    """Boot with these LUNs by their slots, and return the disks."""
    node.power_off()
    node.power_on(install=False)
    machine = node.boot.kernel.machine
    for path, text in (files or {}).items():
        machine.write(path, text)
    disks = {slot: attach(node, lun, slot) for slot, lun in luns.items()}
    for slot in grown:
        machine.write(machine.dirs[disks[slot].name] / "size", f"{2 * disks[slot].size}\n")
    node.boot.install()
    sleep(READY_S)
    return disks


def forgive(name):
    wrong = world.wrong
    world.wrong = lambda judge, text: judge == name or wrong(judge, text)


@pytest.mark.parametrize("upgrade", [False, True])
def test_a_private_disk_that_had_swap_mounts_at_boot(monkeypatch, upgrade):
    find = system._SystemDeviceSearch._device_at  # the simulation has no block nodes
    vdb = DevNum(254, 16)
    monkeypatch.setattr(
        system._SystemDeviceSearch, "_device_at", lambda self, x: [vdb] if x == b"/dev/vdb" else find(self, x)
    )

    def story(site):
        forgive("warning")  # nor has it a root
        one, lun = site.nodes[0], TemplateLun(kind="lvm")
        attach(one, lun)
        sleep(SETTLE_S)
        one.boot.kernel.machine.write("proc/swaps", "Filename Type Size Used Priority\n/dev/vdb partition 1 0 -2\n")
        sleep(SETTLE_S)
        if upgrade:
            (one.place / "state/contents.json").unlink()
            restart(site)
            sleep(SETTLE_S)
        with away(one):
            assert mount(site, 0, boot(one, lun)).began

    check(story)


@pytest.mark.parametrize("uuid", [b"", b"other"])
def test_a_private_disk_mounts_at_boot_after_a_new_one_has_taken_its_slot(uuid):
    def story(site):
        one, lun = site.nodes[0], TemplateLun()
        attach(one, lun)
        sleep(SETTLE_S)
        with away(one):
            assert mount(site, 0, boot_with(one, {1: TemplateLun(8, uuid=uuid), 2: lun})[2]).began

    check(story)


def test_a_grown_disk_in_another_slot_mounts_at_boot():
    def story(site):
        one, lun = site.nodes[0], TemplateLun()
        attach(one, lun)
        sleep(SETTLE_S)
        with away(one):
            assert mount(site, 0, boot_with(one, {2: lun}, grown=[2])[2]).began

    check(story)


@pytest.mark.parametrize("grown", [[], [1]])
def test_a_disk_with_one_uuid_of_a_private_one_mounts_at_boot_and_after_a_restart_of_the_daemon(grown):
    def story(site):
        one, table = site.nodes[0], "E:ID_PART_TABLE_UUID=old\n"
        one.boot.kernel.machine.write(record := "run/udev/data/b254:16", table)
        attach(one, TemplateLun())
        sleep(SETTLE_S)
        with away(one):
            disk = boot_with(one, {1: TemplateLun(8, uuid=b"new")}, grown, {record: table})[1]
            first = mount(site, 0, disk)
            assert first.began
            end(first)
            restart(site)
            assert mount(site, 0, disk).began

    check(story)


def test_a_larger_blank_disk_in_the_place_of_a_private_one_is_formatted_and_mounted_at_boot():
    def story(site):
        one, lun = site.nodes[0], TemplateLun(8, uuid=b"")
        attach(one, TemplateLun())
        sleep(SETTLE_S)
        with away(one):
            disk = boot_with(one, {1: lun}, grown=[1])[1]
            mkfs = Use(site, Step("open", 0, for_s=1), disk)
            lun.format(b"new")
            assert mkfs.worked() and mount(site, 0, disk).began

    check(story)


def test_a_private_disk_that_is_reformatted_mounts_at_the_next_boot():
    def story(site):
        one, lun = site.nodes[0], TemplateLun()
        disk = attach(one, lun)
        sleep(SETTLE_S)
        use = mount(site, 0, disk)
        lun.format(b"new")
        end(use)
        sleep(SETTLE_S)
        with away(one):
            assert mount(site, 0, boot(one, lun)).began

    check(story)


def test_a_disk_that_another_node_has_mounted_inherits_no_claim_by_its_slot_or_its_line():
    def story(site):
        (one, two), lun = site.nodes, TemplateLun(8, uuid=b"of node-1")
        one.boot.kernel.machine.write("etc/fstab", FSTAB["etc/fstab"])
        attach(one, TemplateLun())
        assert mount(site, 1, attach(two, lun)).began
        sleep(SETTLE_S)
        with away(one):
            assert mount(site, 0, boot_with(one, {1: lun}, files=FSTAB)[1]).error

    check(story)


def test_a_new_shared_disk_does_not_inherit_the_claim_of_a_disk_that_is_still_there():
    def story(site):
        (one, two), own, lun = site.nodes, TemplateLun(), TemplateLun(8, uuid=b"of node-1")
        attach(one, own)
        assert mount(site, 1, attach(two, lun)).began
        sleep(SETTLE_S)
        with away(one):
            assert mount(site, 0, boot_with(one, {1: lun, 2: own})[1]).error

    check(story)


class SwapGroup(TemplateLun):
    def _content(self, change):
        return {0: labels.lvm_head({0: 0}), labels.FIRST * 512 + 4086: b"SWAPSPACE2"}


def test_template_copies_of_a_group_with_only_swap_work_side_by_side():
    def story(site):
        disks = [attach(node, SwapGroup(7 + number)) for number, node in enumerate(site.nodes)]
        sleep(SETTLE_S)
        assert mount(site, 0, disks[0]).began
        sleep(4 * SETTLE_S)
        assert mount(site, 1, disks[1]).began

    check(story)


def with_line(node, lun):
    node.boot.kernel.machine.write("etc/fstab", FSTAB["etc/fstab"])
    disk = attach(node, lun)
    sleep(SETTLE_S)
    return disk


@pytest.mark.parametrize("how", ["unplugged", "unplugged beside a copy", "missing at a boot"])
def test_the_private_disk_of_a_line_mounts_at_boot_after_it_was(how):
    def story(site):
        (one, two), lun = site.nodes, TemplateLun()
        disk = with_line(one, lun)
        if "copy" in how:
            end(mount(site, 0, disk))
            assert mount(site, 1, attach(two, TemplateLun(8))).began
            sleep(2 * SETTLE_S)
        one.boot.kernel.block.remove(disk) if "unplugged" in how else boot_with(one, {}, files=FSTAB)
        sleep(SETTLE_S)
        with away(one):
            assert mount(site, 0, boot_with(one, {1: lun}, files=FSTAB)[1]).began

    check(story)


@pytest.mark.parametrize("runs", [True, False])
def test_the_claim_on_the_absent_disk_of_a_line_ends_only_when_its_node_sees_that_another_has_it(runs):
    def story(site):
        (one, two), lun = site.nodes, TemplateLun()
        one.boot.kernel.block.remove(with_line(one, lun))
        sleep(SETTLE_S)
        runs or one.power_off()
        assert mount(site, 1, attach(two, lun)).began is runs
        with away(one):
            assert mount(site, 0, boot_with(one, {1: lun}, files=FSTAB)[1]).began is not runs

    check(story)


def fence(node, by):
    node.power_off()
    sleep(2 * TTL_S)
    ask(by, "fence-confirm", node=node.name, boot_id=node.boot.id)


def visit(site, number, lun):
    """Use a disk on a node, and detach it again."""
    disk = attach(site.nodes[number], lun)
    end(mount(site, number, disk))
    sleep(SETTLE_S)
    site.nodes[number].boot.kernel.block.remove(disk)
    sleep(SETTLE_S)


def test_a_disk_that_is_attached_to_one_node_at_a_time_fails_over_and_back():
    def story(site):
        (one, two), lun = site.nodes, TemplateLun()
        visit(site, 1, lun)
        restart(site)
        assert mount(site, 0, attach(one, lun)).began
        sleep(SETTLE_S)
        one.power_off()
        sleep(2 * TTL_S)
        there = attach(two, lun)
        assert mount(site, 1, there).error
        fence(one, two)
        assert mount(site, 1, there).began
        with away(one):
            assert mount(site, 0, boot(one, lun)).error
            boot_with(one, {})
        sleep(SETTLE_S)
        fence(two, one)
        assert mount(site, 0, attach(one, lun)).began

    check(story)


@pytest.mark.parametrize("has_line", [False, True])
@pytest.mark.parametrize("mover", ["pacemaker", "pod", "another node"])
def test_a_fencing_ends_the_claim_on_a_disk_that_moves_unless_the_boot_mounts_it(monkeypatch, mover, has_line):
    make_signs, make, learn, peer_uses = MobilityScanner.__init__, ClaimLifetimes.__init__, PeerUses.update, set()

    def with_resource(self, devices, disks, _, cib):
        async def managed():
            return [x.own for x in devices.known.values() if x.own.name == "vdb" and mover == "pacemaker"]

        make_signs(self, devices, disks, managed, cib)

    monkeypatch.setattr(PeerUses, "update", lambda self, *told: peer_uses.add(self) or learn(self, *told))
    monkeypatch.setattr(MobilityScanner, "__init__", with_resource)
    monkeypatch.setattr(ClaimLifetimes, "__init__", lambda *words, has_pods: make(*words, has_pods=mover == "pod"))

    def story(site):
        (one, two), lun, files = site.nodes, TemplateLun(), FSTAB if has_line else {}
        if mover == "another node":
            visit(site, 1, lun)
        end(mount(site, 0, disk := attach(one, lun)))
        sleep(SETTLE_S)
        with away(one):
            restart(site)
            assert mount(site, 0, disk).began
        peer_uses.clear()
        for path, text in files.items():
            one.boot.kernel.machine.write(path, text)
        sleep(SETTLE_S)
        awaited = {each.node for uses in peer_uses for each in uses.holders()}  # whose fencing by Pacemaker counts
        assert awaited == (set() if has_line else {one.name})
        fence(one, two)
        assert mount(site, 1, attach(two, lun)).began is not has_line
        with away(one):
            assert mount(site, 0, boot_with(one, {1: lun}, files=files)[1]).began is has_line

    check(story)


def test_a_private_disk_mounts_at_boot_after_its_snapshot_has_left_a_backup_host():
    def story(site):
        one, lun = site.nodes[0], TemplateLun()
        end(mount(site, 0, attach(one, lun)))
        visit(site, 1, TemplateLun(8))
        with away(one):
            assert mount(site, 0, boot(one, lun)).began

    check(story)


@pytest.fixture
def noted(monkeypatch):
    """Collect what each note of the next boot says of the line."""
    said, make = [], notes.build_note

    def watched(*words):
        note = make(*words)
        said.extend(filter(None, [note.disks.get("/dev/vdb")]))
        return note

    monkeypatch.setattr(notes, "build_note", watched)
    return said


def test_the_note_keeps_the_line_of_a_private_disk_local_while_its_first_reading_is_slow(monkeypatch, noted):
    read = OwnDisks.read

    async def slowly(self, disk):
        await asyncio.sleep(15)
        return await read(self, disk)

    def story(site):
        one, lun = site.nodes[0], TemplateLun()
        with_line(one, lun)
        sleep(SETTLE_S)
        assert noted[-1] == "local"
        noted.clear()
        monkeypatch.setattr(OwnDisks, "read", slowly)
        boot_with(one, {1: lun}, files=FSTAB)
        sleep(3 * SETTLE_S)
        assert {*noted} == {"local"}

    check(story)


def test_the_note_lets_the_line_of_a_disk_wait_that_a_silent_node_has_claimed(noted):
    def story(site):
        (one, two), lun = site.nodes, TemplateLun()
        assert mount(site, 1, attach(two, lun)).began
        two.power_off()
        with_line(one, lun)
        sleep(SETTLE_S)
        assert noted[-1] == "leased"

    check(story)


@pytest.mark.parametrize("remedy", ["rule", "twin", "retire"])
def test_an_idle_copy_whose_twin_went_off_needs_the_store_at_boot_until(remedy):
    def story(site):
        (one, two), luns = site.nodes, [TemplateLun(7), TemplateLun(8)]
        disks = [attach(node, lun) for node, lun in zip(site.nodes, luns, strict=True)]
        sleep(SETTLE_S)
        two.power_off()
        sleep(2 * TTL_S)
        end(mount(site, 0, disks[0]))
        with away(one):
            assert mount(site, 0, boot(one, luns[0])).error
        if remedy == "rule":
            set_policy(one, RULE)
        elif remedy == "twin":
            boot(two, luns[1])
        else:
            sleep(SETTLE_S)
            ask(one, "node-retire", node=two.name)
        sleep(2 * SETTLE_S)
        with away(one):
            assert mount(site, 0, boot(one, luns[0])).began

    check(story)
