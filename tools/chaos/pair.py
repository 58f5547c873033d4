# SPDX-License-Identifier: GPL-2.0-or-later
"""A run on a pair with sanlock, whose leases lie on the array. The holder writes, and the standby retries its mount.

No store can be watched here. So the plan says when the LUN must change hands, and the array's record must show these
changes and no other.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby, islice

from tools.chaos.busy import busy_processes
from tools.chaos.san.plan import dealt
from tools.chaos.san.runner import NotLive
from tools.chaos.uses import STAMP
from tools.lab import pace
from tools.lab.machines.vm import CommandFailed, GuestError
from tools.lab.san import fabric
from tools.lab.san.initiator import Initiator
from tools.lab.san.pair import Pair
from tools.lab.uses import ways

STALLS = ("freeze-array", "hold-commands")
FAULTS = {**dict.fromkeys(STALLS, 3), "lose-path": 3, "kill-enforcerd": 2, "move": 2, "pause-holder": 2}
STEPS = sum(FAULTS.values())
_IO_TIMEOUT_S = 3  # a third of the time in which a quick initiator gives a path up, as docs/sanlock.md says
_LIMIT_S = 120
_HERE = "/run/m/pair"
_LOGS = "tail -n 30 /run/enforcerd.log /run/multipathd.log /var/log/sanlock.log; dmesg | tail -n 20"


@dataclass(frozen=True, slots=True)
class Step:
    number: int
    fault: str
    seconds: int = 0  # of a stall
    portal: int = 0  # of a lost path
    on_holder: bool = True  # else the standby loses its path or its daemon

    def __str__(self) -> str:
        node = "holder" if self.on_holder else "standby"
        details = {"lose-path": f" {self.portal} of the {node}", "kill-enforcerd": f" of the {node}"}
        return self.fault + (f" for {self.seconds} s" if self.fault in STALLS else details.get(self.fault, ""))


def plan(seed: int, steps: int) -> list[Step]:
    rng = random.Random(seed)
    faults = islice(dealt(rng, FAULTS), steps)
    portals = fabric.PORTALS[fabric.ISCSI]
    return [Step(n, x, rng.randint(5, 60), rng.choice(portals), rng.random() < 0.7) for n, x in enumerate(faults, 1)]


def run(steps: Sequence[Step], kernel: str, say: Callable[[str], None], busy: int = 0) -> list[str]:
    """Do the steps up to the first that fails, and return what is wrong. Raises LostVM and RecordError."""
    problems = []
    with Pair(kernel) as pair, busy_processes(busy):
        scene = _Scene(pair)
        doing = "the set-up"
        try:
            scene.begin()
            for step in steps:
                doing, began_s = f"step {step.number}: {step}", time.monotonic()
                scene.play(step)
                pair.restarts.check(pair.nodes, doing)
                say(f"{step.number:4} {step} ({time.monotonic() - began_s:.0f} s)")
        except (NotLive, pace.TooLate, CommandFailed, GuestError, KeyboardInterrupt) as error:
            problems.append(f"{doing}: {str(error) or 'interrupted'}")
            for machine in pair.lab.nodes:
                machine.resume()
                say(f"{machine.name}:\n{machine.run(_LOGS).out}")
            for node in pair.nodes:
                say("\n".join(f"{node.name} {x['time']} {x.get('reason')}" for x in pair.records(node)[-12:]))
        writers = [name for name, _ in groupby(write.node for write in pair.array.writes(pair.lun))]
    say(f"writers in turn: {' '.join(writers)}")
    if writers != scene.holders:
        problems.insert(0, f"the array saw the writers {writers}, and the holders were {scene.holders}")
    return [*problems, *pair.restarts.problems]


class _Scene:
    def __init__(self, pair: Pair) -> None:
        self.holders: list[str] = []
        self._pair = pair
        self._standby, self._holder = pair.nodes
        self._device = Initiator.device(pair.lun)

    def begin(self) -> None:
        pair = self._pair
        for host_id, node in enumerate(pair.nodes, 1):
            ways.bring(node, ways.build(pair.lab.workdir, "stamp"))
            if not (done := pair.set_up(node, host_id, f"--io-timeout {_IO_TIMEOUT_S}s")).ok:
                raise CommandFailed(str(done))
        self._standby.run(f"mkfs.ext4 -qF -E nodiscard,lazy_itable_init=0 {self._device}", _LIMIT_S, check=True)
        self._stand_by()
        self._change_hands()
        self._stand_by()
        self._settle()

    def play(self, step: Step) -> None:
        pair, array = self._pair, self._pair.array
        node = self._holder if step.on_holder else self._standby
        match step.fault:
            case "freeze-array":
                array.machine.pause()
                time.sleep(step.seconds)
                array.machine.resume()
            case "hold-commands":
                for volume in (pair.lease_lun, pair.lun):
                    array.hold(volume)
                time.sleep(step.seconds)
                for volume in (pair.lease_lun, pair.lun):
                    array.let_go(volume)
            case "lose-path":
                nodes = (pair.nodes.index(node) + 1,)
                array.portal(fabric.ISCSI, step.portal, on=False, nodes=nodes)
                time.sleep(8 * _IO_TIMEOUT_S)
                array.portal(fabric.ISCSI, step.portal, on=True, nodes=nodes)
            case "kill-enforcerd":
                pair.stop_daemon(node, "KILL")
                pair.ready(node, daemon=pair.start_daemon(node))
            case _:
                self._fail_over(paused=step.fault == "pause-holder")
        self._settle()

    def _fail_over(self, *, paused: bool) -> None:
        old, writer = self._holder, self._writer
        if paused:
            old.pause()
            self._change_hands()
            old.resume()
        else:
            old.run(f"kill {writer.pid}")
        if writer.wait(_LIMIT_S) is None:
            raise NotLive(f"the writer of {old.name} does not end")
        old.run(f"umount {_HERE}", _LIMIT_S, check=True)
        if not paused:
            self._change_hands()
        self._stand_by()

    def _stand_by(self) -> None:
        mount = f"mount -t ext4 {self._device} {_HERE} 2>/dev/null"
        self._mounter = self._standby.spawn(f"mkdir -p {_HERE}; until {mount}; do sleep 1; done")

    def _change_hands(self) -> None:
        if self._mounter.wait(_LIMIT_S) != 0:
            raise NotLive(f"{self._standby.name} does not get the LUN")
        self._holder, self._standby = self._standby, self._holder
        self.holders.append(self._holder.name)
        self._writer = self._holder.spawn(f"exec {STAMP} {_HERE}/f {self._holder.name} 0 500 0")

    def _settle(self) -> None:
        """Wait until both nodes renew by all paths, and the holder writes. It must have kept the LUN all the while."""
        pair = self._pair
        mark = pair.array.mark()

        def has_settled() -> bool:
            if not self._mounter.runs_after(0):
                raise NotLive(f"{self._standby.name} has evicted the healthy {self._holder.name}")
            if not self._writer.runs_after(0):
                raise NotLive(f"a write of {self._holder.name} has failed: {self._writer.output()}")
            writes = pair.array.writes(since=mark)
            renewed = [x.node for x in writes if x.volume == pair.lease_lun.name and x.offset < 1 << 20]
            # After a long stall, sanlock first leaves the lock space and joins it again, with one write each.
            renew = all(renewed.count(node.name) >= 4 for node in pair.nodes)
            return renew and any(write.volume == pair.lun.name for write in writes)

        pace.until(_LIMIT_S, has_settled, "the holder does not write, or a node does not renew", every_s=3)
        for node in pair.nodes:
            pair.ready(node)
            for volume in (pair.lease_lun, pair.lun):
                pair.initiators[node].wait_for(volume)
        has_settled()
        found = [(lease["guarantee"], lease["liveness"]) for lease in pair.leases(self._standby)]
        if found != [("reservation", "live")]:
            raise NotLive(f"the leases are {found}, so the next takeover would not work")
