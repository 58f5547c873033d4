# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk without an identity stays protected and moves: while it is unread, under the hold, and with Pacemaker."""

import asyncio
import contextlib
import time

import pytest
from lab_contents import SETTLE_S, attach, mount, only_defaults, shared
from lab_site import TTL_S, ask, away, check, end, restart
from test_contents_at_boot import boot_with, fence, forgive, visit

from enforcer.boot.fstab import note
from enforcer.boot.hold import hold_list, switch, udev
from enforcer.boot.hold.hold_list import LIST, SCRIPT, DeviceKeys, HoldVerdict, dashed
from enforcer.cluster.pacemaker.pacemaker_configuration import STORED
from enforcer.cluster.view import ClusterHealth, FencingEvent, Opinion, OpinionKind, Quorum
from enforcer.daemon import assembly
from enforcer.daemon.contents.own_disks import OwnDisks
from tools.rig import labels
from tools.rig.labels import Volume, lvm_id
from tools.simulation.scheduler import sleep, until
from tools.simulation.storage import TemplateLun


def read_slowly(monkeypatch, node):
    read = OwnDisks.read

    async def slowly(self, disk):
        await asyncio.sleep(15 * (node.name in disk.lun))
        return await read(self, disk)

    monkeypatch.setattr(OwnDisks, "read", slowly)


@pytest.mark.parametrize("has_name", [False, True])
def test_a_mounted_disk_is_refused_elsewhere_while_its_node_reads_it_slowly_after_a_restart(monkeypatch, has_name):
    def story(site):
        (one, _, third), lun = site.nodes, TemplateLun()
        here = attach(one, lun)
        if has_name:
            visit(site, 1, lun)
        first = mount(site, 0, here)
        sleep(SETTLE_S)
        read_slowly(monkeypatch, one)
        restart(site)
        there = attach(third, lun)
        assert first.began and mount(site, 2, there).error
        sleep(8 * SETTLE_S)
        end(first)
        assert mount(site, 2, there).began

    check(story, nodes=3)


class Pool(TemplateLun):
    """The only disk of the group "vg", which has a thin pool."""

    def _content(self, change):
        parts = Volume("pool_tmeta"), Volume("pool_tdata")
        pool = Volume("pool", "thin-pool", ("pool_tmeta", "pool_tdata"))
        head = labels.group_head("vg", (*parts, pool, Volume("thin", "thin", ("pool",))), "pv")
        return {0: head, labels.FIRST * 512: labels.ext4_head(self.uuid, mounted_s=change)}


class Mirror(TemplateLun):
    def _content(self, change):
        return {labels.MD_AT: labels.md_label(bytes(range(1, 17)))}


@pytest.mark.parametrize("lun", [Pool, Mirror, lambda: TemplateLun(kind="lvm")], ids=["pool", "mirror", "plain volume"])
def test_a_fencing_frees_no_moved_disk_with_a_stack_that_the_next_boot_would_write_to(lun):
    def story(site):
        (one, two), disk = site.nodes, lun()
        visit(site, 1, disk)
        assert mount(site, 0, attach(one, disk)).began
        sleep(SETTLE_S)
        fence(one, two)
        there = attach(two, disk)
        assert mount(site, 1, there).began is (type(disk) is TemplateLun)
        if type(disk) is not TemplateLun:
            ask(two, "node-retire", node=one.name)
            assert mount(site, 1, there).began

    check(story)


CIB = """<cib><configuration><resources><primitive id="vg" class="ocf" provider="heartbeat" type="LVM-activate">
<instance_attributes><nvpair name="vgname" value="vg"/><nvpair name="vg_access_mode" value="system_id"/>
</instance_attributes></primitive></resources></configuration></cib>"""


class Manager:
    """A cluster manager that objects to nothing, and tells of the fencings in ``done``."""

    name = "manager"

    def __init__(self):
        self.done = []

    async def close(self):
        pass

    async def quorum(self):
        return Quorum.HELD

    async def health(self):
        return ClusterHealth(Quorum.HELD, "")

    async def opinion(self, use):
        return Opinion(OpinionKind.VOUCHES, "", is_for_agent=True)

    async def fencings(self):
        return (*self.done,)

    def recent_fencings(self):
        return ()


@pytest.mark.parametrize("later_s", [0, 2, *(pytest.param(x, marks=pytest.mark.soak) for x in (1, 3, 4))])
@pytest.mark.parametrize("is_shared", [False, True])
def test_the_start_that_follows_a_fencing_by_pacemaker_gets_the_disk(monkeypatch, is_shared, later_s):
    manager = Manager()
    monkeypatch.setattr(assembly, "make_view", lambda *_: manager)

    def story(site):
        forgive("warning")  # of a fenced node whose session has not ended yet
        (one, two), lun = site.nodes, Pool()
        for node in site.nodes:
            node.boot.kernel.machine.write(STORED, CIB)
        here, there = attach(one, lun), is_shared and attach(two, lun)
        assert mount(site, 0, here).began
        sleep(3 * SETTLE_S + later_s)  # the daemon asks for fencings every 5 s
        one.power_off()
        sleep(TTL_S / 2)
        manager.done.append(FencingEvent(one.name, "1", done=True, at_s=time.time()))
        assert mount(site, 1, there or attach(two, lun)).began

    check(story)


UDEV = {"run/udev/control": "", SCRIPT: "", "proc/cmdline": "ro\n"}


@pytest.fixture
def hold(monkeypatch):
    """The simulation cannot lock a directory."""
    monkeypatch.setattr(switch, "_locked", lambda _: contextlib.nullcontext())


def boot_with_udev(node, luns):
    """Keep /etc, which has the files of the hold."""
    root = node.boot.host.root
    kept = {str(each.relative_to(root)): each.read_text() for each in root.glob("etc/**/*") if each.is_file()}
    return boot_with(node, luns, files=UDEV | kept)


def test_a_plain_line_on_a_disk_with_a_content_name_waits_for_its_lease_at_each_boot(hold):
    def story(site):
        two, lun = site.nodes[1], TemplateLun()
        two.boot.kernel.machine.write("etc/fstab", "/dev/vdb /data ext4 defaults 0 2\n")
        boot_with_udev(two, {})
        shared(site, lun)
        for luns in ({1: lun}, {}):
            boot_with_udev(two, luns)
            sleep(SETTLE_S)
            assert '"/dev/vdb": "leased"' in (two.boot.host.root / note.FILE).read_text()

    check(story)


@pytest.mark.parametrize("how", ["unread in another slot", "new while the store is away"])
def test_the_note_calls_no_line_local_before_its_disk_is_compared(monkeypatch, hold, how):
    def story(site):
        (one, two), lun = site.nodes, TemplateLun()
        two.boot.kernel.machine.write("etc/fstab", "/dev/vdc /data ext4 defaults 0 2\n")
        boot_with_udev(two, {})
        assert mount(site, 0, attach(one, lun)).began
        if "unread" in how:
            attach(two, lun)
            sleep(SETTLE_S)
            read_slowly(monkeypatch, two)
        with away(two):
            boot_with_udev(two, {2: lun})
            sleep(SETTLE_S / 2)
            assert '"/dev/vdc": "local"' not in (two.boot.host.root / note.FILE).read_text()

    check(story)


def holds_pool(node, serial=""):
    listed = hold_list.parse((node.boot.host.root / LIST).read_text())
    return listed.verdict(DeviceKeys(serial and f"virtio.{serial}/0/local", dashed(lvm_id("pv")))) is HoldVerdict.HOLD


def tell_udev(node, slot):
    node.boot.kernel.machine.write(f"run/udev/data/b254:{16 * slot}", f"E:ID_FS_UUID_ENC={dashed(lvm_id('pv'))}\n")


def standby_with_pool(site):
    """Return the standby, the shared LUN, and the standby's disk."""
    two, lun = site.nodes[1], Pool()
    boot_with_udev(two, {})
    tell_udev(two, 1)
    _, there = shared(site, lun)
    sleep(SETTLE_S)
    assert holds_pool(two)
    return two, lun, there


def add_member(node, slot=1):
    node.boot.kernel.machine.write(
        f"run/udev/data/b254:{16 * slot}", f"E:ID_FS_TYPE=LVM2_member\nE:ID_FS_UUID_ENC={dashed(lvm_id('pv'))}\n"
    )


def is_called_local(node):
    return dashed(lvm_id("pv")) in hold_list.parse((node.boot.host.root / LIST).read_text()).private


def test_the_hold_calls_a_stack_local_only_until_its_disk_is_shared(hold):
    def story(site):
        (one, two), lun = site.nodes, Pool()
        boot_with_udev(two, {})
        add_member(two)
        for node, private in ((two, (dashed(lvm_id("pv")),)), (one, ())):
            attach(node, lun)
            sleep(2 * SETTLE_S)
            assert hold_list.parse((two.boot.host.root / LIST).read_text()).private == private

    check(story)


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_new_stack_stays_held_until_its_disk_is_compared(hold, is_shared):
    def story(site):
        (one, two), lun = site.nodes, Pool()
        boot_with_udev(two, {})
        if is_shared:
            assert mount(site, 0, attach(one, lun)).began
        sleep(SETTLE_S)
        event = two.boot.host.root / "sys/dev/block/254:16/uevent"
        with away(two):
            add_member(two)
            attach(two, lun)
            two.boot.kernel.machine.write(f"{udev.RUN}/new.254:16", "")
            sleep(SETTLE_S)
            ask(two, "status")
            assert (is_called_local(two), event.exists() and event.read_text() == "add") == (False, False)
        sleep(3 * SETTLE_S)
        assert is_called_local(two) == (event.exists() and event.read_text() == "add") == (not is_shared)

    check(story)


def test_a_private_stack_stays_local_while_its_disk_is_read_slowly_after_a_boot(monkeypatch, hold):
    def story(site):
        two, lun = site.nodes[1], Pool()
        boot_with_udev(two, {})
        add_member(two)
        attach(two, lun)
        sleep(2 * SETTLE_S)
        read_slowly(monkeypatch, two)
        with away(two):
            boot_with_udev(two, {2: lun})
            add_member(two, 2)
            for _ in range(2 * SETTLE_S):
                sleep(1)
                ask(two, "status")
                assert is_called_local(two)

    check(story)


@pytest.mark.parametrize("later_s", [0, 3, 6])
@pytest.mark.parametrize("serial", ["", "data"])
def test_the_pool_on_a_private_disk_is_held_before_another_node_gets_it(hold, serial, later_s):
    def story(site):
        (one, two), lun = site.nodes, Pool()
        only_defaults(site, "lease")
        boot_with_udev(two, {})
        tell_udev(two, 1)
        attach(two, lun, serial=serial)
        sleep(2 * SETTLE_S + later_s)
        assert not holds_pool(two, serial)
        assert mount(site, 0, attach(one, lun, serial=serial)).began and holds_pool(two, serial)

    check(story)


@pytest.mark.parametrize("how", ["unplugged", "missing at a boot", "unread in another slot"])
def test_the_pool_on_a_disk_with_a_content_name_stays_held_while_that_is(monkeypatch, hold, how):
    def story(site):
        two, lun, there = standby_with_pool(site)
        if how == "unplugged":
            two.boot.kernel.block.remove(there)
        else:
            read_slowly(monkeypatch, two)
            boot_with_udev(two, {2: lun} if "unread" in how else {})
            tell_udev(two, 2)
        for _ in range(2 * SETTLE_S):
            sleep(1)
            ask(two, "status")
            assert holds_pool(two)

    check(story)


@pytest.mark.parametrize("how", ["retired", "retired while it is absent", "formatted"])
def test_the_hold_forgets_the_pool_of_a_disk_that_is_private_again_or_formatted(hold, how):
    def story(site):
        one, (two, lun, there) = site.nodes[0], standby_with_pool(site)
        if "absent" in how:
            two.boot.kernel.block.remove(there)
        if how == "formatted":
            lun.labels = TemplateLun().labels
        else:
            one.power_off()
            sleep(2 * TTL_S)
            ask(two, "node-retire", node=one.name)
        if "absent" in how:
            attach(two, lun)
            tell_udev(two, 1)
        sleep(2 * SETTLE_S)
        ask(two, "status")
        assert not holds_pool(two)

    check(story)


@pytest.mark.parametrize("later_s", [0, 1, 2])
def test_a_disk_that_is_detached_just_before_a_clean_shutdown_is_free_without_a_fencing(later_s):
    def story(site):
        (one, two), lun = site.nodes, TemplateLun()
        end(mount(site, 0, here := attach(one, lun)))
        sleep(SETTLE_S + later_s)
        one.boot.kernel.block.remove(here)
        sleep(0.1)
        one.boot.terminate()
        assert until(lambda: "daemon" not in one.boot.running, 5, every_s=0.01)
        one.power_off()
        assert mount(site, 1, attach(two, lun)).began

    check(story)
