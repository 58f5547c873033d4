# SPDX-License-Identifier: GPL-2.0-or-later
"""Stories of programs that only look at a disk, and of disks that move with a script's next line."""

from __future__ import annotations

from collections.abc import Callable

from tools.simulation.conditions import Fault
from tools.simulation.machine.gate import Refused
from tools.simulation.machine.tasks import running
from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S, begin
from tools.simulation.scheduler import Thread, sleep, until, world
from tools.simulation.site import Site
from tools.simulation.steps import Step
from tools.simulation.storage import Setup
from tools.simulation.stories.story import story

_NOTES = "res/wishes/"


class _Program:
    """It opens disks of a node one after the other, closes each at once, and then runs on for ``stays_s``."""

    def __init__(
        self, site: Site, node: int, command: str, *, disks: int = 1, reads: bool = False, stays_s: float = 0.0
    ) -> None:
        self.got: list[bool] = []
        kernel = site.nodes[node].boot.kernel

        def run() -> None:
            with running(*command.split()) as task:
                for disk in kernel.block.disks()[:disks]:
                    try:
                        kernel.close(kernel.open(task, disk, exclusive=reads, read_only=reads))
                        self.got.append(True)
                    except Refused:
                        self.got.append(False)
                sleep(stays_s)

        self.thread: Thread = site.nodes[node].boot.users.spawn(run)
        assert until(lambda: len(self.got) == disks, 30, every_s=0.01)


def _took_s(work: Callable[[], object]) -> float:
    began_s = world.now
    assert work()
    return world.now - began_s


def _mounts(site: Site, node: int) -> bool:
    return Use(site, Step("mount", node)).worked()


def _look_at_a_holder_without_the_store(site: Site) -> None:
    sleep(READY_S)
    Use(site, Step("mount", for_s=150))
    sleep(2)
    begin(site, Step("away", for_s=140))
    sleep(100)
    held = site.etcd.records("res/wwn")
    assert _Program(site, 1, "tune2fs -l /dev/sda", reads=True).got == [False]
    assert _Program(site, 1, "unknown", reads=True).got == [False]
    assert _Program(site, 1, "parted /dev/sda print").got == [False]
    assert site.etcd.records("res/wwn") == held and not site.etcd.records("fenced/")
    assert not site.counts["takeovers"]
    assert until(lambda: _Program(site, 1, "e2fsck -p /dev/sda", reads=True).got == [True], 35, every_s=2)


@story(Setup(takeover="reserve"))
def _look_evicts_nobody(site: Site) -> None:
    """Monitoring looks at the disk of a holder that has lost only etcd. A repairing fsck then takes it."""
    _look_at_a_holder_without_the_store(site)


@story(Setup(takeover="cut"))
def _look_bars_nobody_after_a_cut(site: Site) -> None:
    """The same after a cut. A takeover would keep the holder from all leases until it reboots."""
    _look_at_a_holder_without_the_store(site)


@story(Setup())
def _mount_waits_for_the_grace(site: Site) -> None:
    """A program has closed its disk, and runs on. The other node mounts with the next line."""
    sleep(READY_S)
    assert _Program(site, 0, "parted /dev/sda", stays_s=20).got == [True]
    assert 4 < _took_s(lambda: _mounts(site, 1)) < 6, "the holder keeps its grace, and not longer"
    assert until(lambda: not site.etcd.records(_NOTES), 3)


@story(Setup())
def _mount_waits_for_a_slow_release(site: Site) -> None:
    """The holder's disk is slow after the umount."""
    sleep(READY_S)
    first = Use(site, Step("mount", for_s=2))
    sleep(1)
    with site.nodes[0].conditions.under(Fault("slow-disks", 5)):
        assert first.worked()
        assert _took_s(lambda: _mounts(site, 1)) > 2


@story(Setup())
def _holder_uses_its_disk_again(site: Site) -> None:
    """The grace ends with a mount on the same node. The caller on the other one does not wait for its deadline."""
    sleep(READY_S)
    _Program(site, 0, "parted /dev/sda", stays_s=20)
    begin(site, Step("mount", at_s=2, for_s=30))
    assert _took_s(lambda: not _mounts(site, 1)) < 4
    assert not site.etcd.records(_NOTES)


@story(Setup())
def _disks_in_use_cost_one_wait(site: Site) -> None:
    """A program tries all disks, and another only looks."""
    sleep(READY_S)
    for disk in range(2):
        Use(site, Step("mount", for_s=20, disk=disk))
    sleep(2)
    assert 1 < _took_s(lambda: _Program(site, 1, "dd", disks=2).got == [False, False]) < 2
    assert _took_s(lambda: _Program(site, 1, "tune2fs -l /dev/sda", reads=True).got == [False]) < 0.5


@story(Setup(install_s=1))
def _older_mount_moves_at_once(site: Site) -> None:
    """The kernel does not count a mount from before the gate, so its end is found by a look at all processes."""
    older = Use(site, Step("mount", for_s=21))
    assert older.worked()
    assert _mounts(site, 1)


@story(Setup())
def _daemon_ends_beside_a_note(site: Site) -> None:
    """A note must not outlive its daemon: other nodes would wait for a lease that nobody gives back."""
    sleep(READY_S)
    _Program(site, 0, "parted /dev/sda", stays_s=20)
    assert until(lambda: site.etcd.records(_NOTES), 1)
    daemon = site.nodes[0].boot.running["daemon"]
    begin(site, Step("restart"))
    assert until(lambda: not daemon.alive, 20, every_s=0.01)
    assert not site.etcd.records(_NOTES)


def _read_during_a_hand_over(site: Site) -> None:
    """Migrate a guest. A reader on the target caches a block that the source writes afterwards."""
    sleep(READY_S)
    Use(site, Step("guest", for_s=60))
    sleep(1)
    Use(site, Step("migrate", 1, for_s=30))
    assert until(lambda: site.counts["hand-overs"], 20, every_s=0.01)
    site.nodes[1].boot.kernel.block.disks()[0].outdated = True
    assert until(lambda: len(site.etcd.records("res/wwn")) == 1, 5, every_s=0.01)


@story(Setup())
def _open_after_a_hand_over(site: Site) -> None:
    """The heir ends the hand-over by itself. From then on its guard lets an open pass unasked."""
    _read_during_a_hand_over(site)
    sleep(10)
    assert Use(site, Step("open", 1)).worked()


@story(Setup())
def _mount_ends_a_hand_over(site: Site) -> None:
    """A mount comes before the heir's next round, so its own grant ends the hand-over."""
    _read_during_a_hand_over(site)
    assert _mounts(site, 1)


@story(Setup())
def _disk_fails_at_the_end_of_a_hand_over(site: Site) -> None:
    """The heir cannot drop its cache when it ends the hand-over. The next mount must do it."""
    _read_during_a_hand_over(site)
    with site.nodes[1].conditions.under(Fault("bad-disks")):
        sleep(8)
    assert _mounts(site, 1)


@story(Setup())
def _heartbeat_is_a_use(site: Site) -> None:
    """A program writes to its disk twice a second, and closes it each time."""
    sleep(READY_S)
    for beat in range(20):
        begin(site, Step("open", at_s=beat / 2, for_s=0.01))
    sleep(0.3)
    assert _took_s(lambda: not _mounts(site, 1)) < 2
    sleep(12)
