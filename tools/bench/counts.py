# SPDX-License-Identifier: GPL-2.0-or-later
"""The part ``counts`` of the bench: the instructions that mounts and volumes take, and the memory of our processes.

One guest does the same work with the gate, with the revoker too, without the gate, and with lvmlockd. Each count goes
on for a while after the work, so it includes what the daemon does after its answer. The count of that pause alone is
taken off.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from tools.bench import counting, figures, peer
from tools.bench.counting import LONG_S, Count, CountingLab, Meter
from tools.bench.figures import Figure
from tools.lab import pace
from tools.lab.machines.vm import CommandFailed
from tools.lab.promise import promise
from tools.lab.uses import ways
from tools.lab.uses.volumes import Group
from tools.scaling import volumes

_TRIES = 9
_AFTER_MOUNT_S = 0.1
_AFTER_VOLUMES_S = 1
_RECORDED_S = 1.5  # the daemon looks for the mounts of local disks once a second
_TO_LVMLOCKD = 2.5
_TO_NO_GATE = 1.2
_BARE = "without the gate"
_MOUNT = f"mount -t ext4 {{}} {ways.MOUNT_POINT}"
_UMOUNT = f"umount {ways.MOUNT_POINT}"
_ACTIVATE = "vgchange -ay vg >/dev/null"
# A shell keeps the volumes open for writing until it is told to end, so that no close falls into the count.
_HOLD = """
read </run/go
for v in /dev/vg/[vx]*; do exec {fd}<>$v && n=$((n + 1)); done
echo $n >/run/done
read </run/go
"""
_MOUNT_CALLS = """
import ctypes, os, time
libc = ctypes.CDLL(None, use_errno=True)
mount, words, result = libc.mount, (dev.encode(), where.encode(), b"ext4", ctypes.c_ulong(0), None), []
for _ in range(tries):
    began = time.thread_time_ns()
    failed = mount(*words)
    result.append(time.thread_time_ns() - began)
    if failed or libc.umount(words[1]):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    time.sleep(pause_s)
"""


class _Side:
    """The work of the bench, under whatever guards the node at present."""

    def __init__(self, group: Group, count: int) -> None:
        self._group = group
        self._count = count
        self._node = group.cluster.nodes[0]
        self._meter = Meter(self._node)
        self._pauses: dict[float, Count] = {}

    def activation(self) -> Count:
        """Count the activation of all volumes."""
        counted = self._command(_ACTIVATE, _AFTER_VOLUMES_S) - self._pause(_AFTER_VOLUMES_S)
        self._deactivate()
        return counted

    def use_of_all(self, meanwhile: Callable[[], object] = lambda: None) -> Count:
        """Count the activation of all volumes and a write-open of each. Call ``meanwhile`` while they are open."""
        self._run("rm -f /run/go /run/done; mkfifo /run/go /run/done")
        shell = self._node.spawn(_HOLD)
        pause = self._pause(_AFTER_VOLUMES_S)
        counted = self._command(f"{_ACTIVATE} && echo >/run/go && [ $(</run/done) = {self._count} ]", _AFTER_VOLUMES_S)
        meanwhile()
        self._run("echo >/run/go")
        shell.wait(LONG_S)
        self._deactivate()
        return counted - pause

    def first_mount(self) -> Count:
        """Count mount(8) of a volume that has no lease."""
        self._run("lvchange -qay vg/x")
        counted = self.mount_command("/dev/vg/x", _AFTER_MOUNT_S)
        self._deactivate()
        return counted

    def mount_command(self, dev: str, pause_s: float = 0) -> Count:
        """Count mount(8), and what follows within the pause."""

        def once() -> Count:
            self._wait_free()
            counted = self._command(_MOUNT.format(dev), pause_s)
            self._run(f"{_UMOUNT} && sleep {_AFTER_MOUNT_S}")
            return counted

        return _fewest(once) - self._pause(pause_s)

    def mount_with_record(self, dev: str) -> Count:
        """Count mount(8) of a local disk, and the record that the daemon writes when it next wakes.

        An umount wakes it. So this is a mount with its umount, less an umount whose mount is recorded already.
        """

        def umount() -> Count:
            self._run(f"{_MOUNT.format(dev)} && sleep {_RECORDED_S}")
            return self._command(_UMOUNT, _AFTER_MOUNT_S)

        return _fewest(partial(self._command, f"{_MOUNT.format(dev)} && {_UMOUNT}", _AFTER_MOUNT_S)) - _fewest(umount)

    def mount_call(self, dev: str) -> float:
        """Count the millions of instructions that the calling thread runs within mount(2)."""
        taken = self._node.py(_MOUNT_CALLS, dev=dev, where=ways.MOUNT_POINT, tries=_TRIES, pause_s=_AFTER_MOUNT_S)
        return float(min(taken) / 1e6)

    def _pause(self, pause_s: float) -> Count:
        if pause_s not in self._pauses:
            self._pauses[pause_s] = _fewest(partial(self._command, "true", pause_s))
        return self._pauses[pause_s]

    def _command(self, command: str, pause_s: float) -> Count:
        return self._meter.count(partial(self._run, f"{command} && sleep {pause_s}"))

    def _deactivate(self) -> None:
        self._wait_free()
        self._run(f"vgchange -qan vg && sleep {_AFTER_VOLUMES_S}")
        self._wait_free()

    def _wait_free(self) -> None:
        pace.until(LONG_S, lambda: not _leases(self._group), "leases are left")

    def _run(self, command: str) -> None:
        self._group.works(self._node, command, LONG_S)


def _fewest(count: Callable[[], Count]) -> Count:
    """Take the lowest of several counts. A periodic round of a daemon has fallen into the others.

    The shares are read a moment before and after the whole, so a round can also fall into them alone.
    """
    return min((count() for _ in range(_TRIES)), key=lambda each: each.whole + sum(each.shares.values()))


def _leases(group: Group) -> int:
    """Ask etcd itself, which costs the guest nothing."""
    assert group.cluster.lab.etcd is not None
    return len(group.cluster.lab.etcd.leases())


def _check_leased(group: Group, count: int) -> None:
    """Raise CommandFailed unless each volume has a lease: an unguarded open must not pass for a cheap one."""
    if (leases := _leases(group)) < count:
        raise CommandFailed(f"{count} volumes are open, but etcd has {leases} leases")


def _memory(group: Group, count: int) -> list[Figure]:
    """Measure each of the four processes, and their sum."""
    node = group.cluster.nodes[0]
    resident: dict[str, float] = {}
    proportional = 0.0
    for name, pid in counting.processes(node).items():
        words = node.run(f"cat /proc/{pid}/smaps_rollup", check=True).out.split()
        resident[name] = int(words[words.index("Rss:") + 1]) * 1024 / 1e6
        proportional += int(words[words.index("Pss:") + 1]) * 1024 / 1e6
    if len(resident) != 4:
        raise CommandFailed(f"only these processes run: {', '.join(resident)}")
    sums = {"all four": sum(resident.values()), "all four, shared pages divided": proportional}
    bare_mb = figures.bare_interpreter(node)[1] * 1024 / 1e6
    source = f"Rss in smaps_rollup, or Pss where pages are divided, with {count} volumes open"
    return [
        Figure(f"memory of {name}", mb, "MB", "bare interpreter", bare_mb, source)
        for name, mb in (resident | sums).items()
    ]


def _figure(what: str, ours: Count, counterpart: str, theirs: Count, target: float | None = None) -> Figure:
    return Figure(what, ours.whole, "M", counterpart, theirs.whole, str(ours), target=target)


def measure(series: str, count: int, say: Callable[[str], None]) -> list[Figure]:
    """Boot a machine and count, with ``count`` volumes. Raises LostVM, CommandFailed, NotAsTold, TooLate."""
    with CountingLab(series) as lab:
        [node] = lab.nodes
        group = Group(lab)
        group.disks = (lab.shared, lab.ext4)
        group.furnish(node)
        volumes.fill(group, node, count)
        local = node.device(lab.forgotten)  # no rule names it
        group.works(node, f"mkfs.ext4 -qF {local} {figures.FS_MIB}M && sleep {figures.SETTLE_S}")  # the daemon reads it

        say("with the gate")
        side = _Side(group, count)
        recorded = side.mount_with_record(local)
        command = side.mount_command(local)
        call = side.mount_call(local)
        first = side.first_mount()
        active = side.activation()
        used = side.use_of_all(partial(_check_leased, group, count))

        say("with the revoker too")
        promise(node, lab, LONG_S)
        memory: list[Figure] = []

        def while_open() -> None:
            _check_leased(group, count)
            memory.extend(_memory(group, count))

        promised = _Side(group, count).use_of_all(while_open)

        say(_BARE)
        figures.all_down(node)
        node.run(f"kill -9 {counting.processes(node)['enforcer-revoker']}; sleep {figures.SETTLE_S}", check=True)
        side = _Side(group, count)
        found = [
            _figure("mount(8) of a local disk, recorded", recorded, _BARE, side.mount_with_record(local), _TO_NO_GATE),
            _figure("the same, until it returns", command, _BARE, side.mount_command(local), _TO_NO_GATE),
            Figure("the caller's own mount(2)", call, "M", _BARE, side.mount_call(local), "its thread alone"),
            _figure("first mount(8) of a volume", first, _BARE, side.first_mount()),
            _figure(f"activate {count} volumes", active, _BARE, side.activation()),
        ]

        say(peer.NAME)
        peer.convert(group)
        side.activation()  # as on the other sides, this is not the first use of the programs
        theirs = side.use_of_all()
    return [
        _figure(f"activate and open {count} volumes", used, peer.NAME, theirs, _TO_LVMLOCKD),
        _figure("the same with the revoker", promised, peer.NAME, theirs, _TO_LVMLOCKD),
        *found,
        *memory,
    ]
