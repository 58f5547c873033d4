# SPDX-License-Identifier: GPL-2.0-or-later
"""``make run`` by somebody who has just cloned this, on a production machine: Debian 13 as it is installed, with make.

It is run once, with a mount meanwhile and Ctrl-C in the end, then the machine reboots. The cases read what was seen.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from tools.lab import debian, pace
from tools.lab.debian import CLONE, Debian, clone
from tools.lab.machines.disk import SharedDisk
from tools.lab.prerequisites import BUILD

NOT_FOR_WATCHING = ("corosync", "etcd-server", "pacemaker", "sanlock", "watchdog")


@dataclass(frozen=True, slots=True)
class Machine:
    """What can be told of a machine from outside."""

    packages: frozenset[str]
    running: frozenset[str]  # services
    enabled: frozenset[str]  # units that the next boot starts


@dataclass(frozen=True, slots=True)
class Seen:
    """One run of ``make run`` and what it changed."""

    said: str
    disk: str  # what was mounted meanwhile
    left: str  # of the gate, after the end
    needed: frozenset[str]  # packages that apt installs for the set ``build``
    before: Machine
    rebooted: Machine


def first_words(node: Debian, command: str) -> frozenset[str]:
    return frozenset(line.split()[0] for line in node.run(command, check=True).out.splitlines() if line.strip())


def look(node: Debian) -> Machine:
    units = "--plain --no-legend --no-pager"
    return Machine(
        packages=first_words(node, "dpkg-query -W -f '${Package}\\n'"),
        running=first_words(node, f"systemctl list-units {units} --type=service --state=running"),
        enabled=first_words(node, f"systemctl list-unit-files {units} --state=enabled,enabled-runtime"),
    )


@pytest.fixture(scope="module")
def seen() -> Iterator[Seen]:
    lun = SharedDisk("lun", 64 << 20)
    with debian.machine(disks=[lun]) as node:
        clone(node)
        node.run("apt-get -qq update && apt-get -qq -y install make", 300, check=True)
        before = look(node)
        simulated = node.run(f"apt-get -s --no-install-recommends install {' '.join(BUILD)}", 120, check=True).out
        needed = frozenset(line.split()[1] for line in simulated.splitlines() if line.startswith("Inst "))

        run = node.spawn(f"cd {CLONE} && exec make run", env={"COLUMNS": "160"})  # so wide that no sentence is broken
        pace.until(900, lambda: "enforcerd: ready" in run.output() or run.wait(0) is not None, run.output, every_s=2)
        assert run.wait(0) is None, run.output()
        disk = node.device(lun)
        mounted = node.run(f"mkfs.ext4 -qF {disk} && mount {disk} /mnt && umount /mnt", 120)
        assert mounted.ok, (mounted.err, run.output())
        pace.until(30, lambda: f"mount ext4 {disk}" in run.output(), run.output)
        run.kill("INT")
        assert run.wait(60) is not None, run.output()
        said = run.output()
        left = node.run("ls -d /sys/fs/bpf/enforcer /run/enforcer*; grep enforcer /proc/mounts").out
        left += node.run("pgrep -af [e]nforcer").out

        node.reboot()
        yield Seen(said, disk, left, needed, before, look(node))


def test_it_says_that_it_watches_and_shows_a_mount(seen: Seen) -> None:
    watching, _, then = seen.said.partition("watching: mounts")
    assert then, watching
    assert f"mount ext4 {seen.disk}" in then


def test_ctrl_c_ends_it_and_leaves_nothing_in_force(seen: Seen) -> None:
    assert "ended: nothing stays in force" in seen.said
    assert seen.left == ""


def test_it_installs_what_building_needs_and_no_more(seen: Seen) -> None:
    new = seen.rebooted.packages - seen.before.packages
    assert new == seen.needed
    assert not [name for name in new if name.startswith("qemu") or name in NOT_FOR_WATCHING]


def test_a_reboot_starts_nothing_that_it_did_not_start_before(seen: Seen) -> None:
    assert seen.rebooted.enabled == seen.before.enabled
    assert seen.rebooted.running == seen.before.running
