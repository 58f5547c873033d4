# SPDX-License-Identifier: GPL-2.0-or-later
"""Failovers in a quiet cluster. Each must go as ``docs/takeover.md`` says."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import NamedTuple

from tools.simulation import agents
from tools.simulation.conditions import Fault
from tools.simulation.judges.quiet import AT_ONCE_S, QUIET_S, Attempt, fail, settle, until_joined
from tools.simulation.machine import disks
from tools.simulation.machine.block import File
from tools.simulation.machine.uses import Use
from tools.simulation.play import begin, play
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.site import Site
from tools.simulation.steps import Step

SILENCES = ("power", "away", "stopped")
RESTARTS = ("restart", "kill-daemon", "kill-keeper", "reload")
# The holder's session ends, and it returns: alone, during a takeover, or later than the others after an outage of all.
LAPSES = ("lapse", "race", "outage")
MARGIN_S = 5.6  # "35.6 s at most", with a ttl of 30 s
MOVE_S = 2.0  # the holder waits a moment after a close
_OLDER_ARRAY_S = 5.0  # the lease of an array from before the gate goes with the next round
_STOP_S = 30.0  # then systemd kills the daemon
_LONG_S = 1000.0
_GUARANTEES = {"none": "none", "cut": "cut", "reserve": "reservation"}


class Drill(NamedTuple):
    """One node holds a disk, and then another one needs it."""

    ending: str  # of the holder's use: "move", "shutdown", "reboot", "evict" by a cluster manager, or one of SILENCES
    holds: str = "mount"  # the holder's kind of use
    takes: str = "mount"
    holder: int = 0
    taker: int = 1
    disk: int = 0
    meanwhile: str = ""  # one of RESTARTS or LAPSES, a "rival", or a "hiccup" of its network
    beside: int | None = None  # the node that uses the other disk all the while
    half: bool = False  # one half of the mirror, or one path, dies on all nodes
    older: bool = False  # its use begins before the installation
    probe: bool = False  # a tool looks at the disk before the takeover
    upset: str = ""  # a fault of a first takeover, of which nothing is demanded
    cue: str = ""  # the moment of that fault


def hold_drill(site: Site, drill: Drill) -> None:
    """Play it in a cluster that has settled, unless its use is older than that. It leaves the cluster settled."""
    world.say("plan", str(drill))
    with contextlib.ExitStack() as faults:
        _Run(site, drill, faults).play()
    settle(site)
    site.counts["drills"] += 1


class _Run:
    """``faults`` has those that last until the drill's end."""

    def __init__(self, site: Site, drill: Drill, faults: contextlib.ExitStack) -> None:
        self._site = site
        self._drill = drill
        self._faults = faults
        self._holder = site.nodes[drill.holder]
        self._taker = site.nodes[drill.taker]
        self._boot = self._holder.boot
        self._holds = Step(drill.holds, drill.holder, _LONG_S, disk=drill.disk)
        self._takes = Step(drill.takes, drill.taker, 1, disk=drill.disk)
        self._dice = world.dice(str(drill))
        self._held = self._hold()

    def play(self) -> None:
        drill = self._drill
        if drill.older:
            self._await_lease()
        if drill.beside is not None:
            beside = Step("mount", drill.beside, _LONG_S, disk=1 - drill.disk)
            self._faults.callback(Attempt(self._site, beside).must_work("stuck").end)
        if drill.half:
            self._faults.enter_context(self._dead_half())
        sleep(self._dice.uniform(0.1, 3))
        if self._meanwhile():
            endings = {"move": self._move, "shutdown": self._shut_down, "reboot": self._reboot, "evict": self._evict}
            endings.get(drill.ending, self._take_over)()
        self._held.end()

    # -- the holder --------------------------------------------------------------------------------------------------

    def _hold(self) -> Use:
        use = Attempt(self._site, self._holds).must_work("stuck")
        if not self._drill.older:
            self._must_promise(self._boot.id)
        return use

    def _await_lease(self) -> None:
        if not until(lambda: self._files() and not any(file.unprotected for file in self._files()), 30):
            fail("no-lease", f"{self._boot.id} has not leased a use from before the installation")
        sleep(QUIET_S)

    def _guarantees(self, boot_id: str) -> set[str]:
        leases = self._site.etcd.records("res/").items()
        return {x["guarantee"] for key, x in leases if x["boot_id"] == boot_id and not key.startswith("wishes/")}

    def _must_promise(self, boot_id: str) -> None:
        if (found := self._guarantees(boot_id)) != {_GUARANTEES[self._site.setup.takeover]}:
            fail("no-promise", f"the new leases of {boot_id} promise {sorted(found)}")

    def _files(self) -> list[File]:
        """List the holder's files that can write now."""
        files = self._boot.kernel.block.files if self._boot.host.on else ()
        return [file for file in files if file.writes and file.device.lun and file.device.writable()]

    def _must_write(self, after: str) -> None:
        if not self._files():
            fail("evicted", f"{self._boot.id} cannot write any more after {after}")

    @contextlib.contextmanager
    def _dead_half(self) -> Iterator[None]:
        boots = [node.boot for node in self._site.nodes]
        dead = [(boot, boot.kernel.block.disks()[-1]) for boot in boots]
        with contextlib.ExitStack() as causes:
            for boot, disk in dead:
                world.say(boot.id, f"{disk.name} is down")
                boot.kernel.block.set_down(disk, True)
                for name in ("disk-down", f"{disk.name} down"):
                    causes.enter_context(boot.node.conditions.under(Fault(name, hits=1)))
            sleep(QUIET_S)
            yield
        for boot, disk in ((boot, disk) for boot, disk in dead if boot.host.on):
            boot.kernel.block.revive(disk)
            boot.multipathd.paths_changed()

    def _meanwhile(self) -> bool:
        """Disturb the holder. False if it has lost the disk by right."""
        what = self._drill.meanwhile
        if what in LAPSES:
            return self._lapse()
        if what == "rival":
            Use(self._site, self._takes).worked()
            for verb in ("fence-confirm", "fence-run"):  # slips of an administrator
                self._taker.boot.verb(verb, node=self._holder.name, boot_id=self._boot.id)
        elif what == "hiccup":
            with self._silence("away"):
                sleep(self._site.setup.ttl_s / 4)
        elif what:
            play(self._site, [Step(what, self._drill.holder)])
        sleep(QUIET_S * bool(what))
        self._must_write(what or "its start")
        return True

    def _lapse(self) -> bool:
        """Keep the holder from etcd for longer than its session lasts. It keeps its disk, or gets it back."""
        site = self._site
        cuts = "cut" in self._guarantees(self._boot.id)
        with self._silence("away"):
            if self._drill.meanwhile == "outage":
                self._outage_of_taker()
                if not cuts:
                    Use(site, self._takes).worked()
                    sleep(site.setup.ttl_s / 3)
            else:
                self._until_due()
            rival = self._slow_takeover() if self._drill.meanwhile == "race" else None
        back = until(lambda: site.etcd.session_end_s(self._boot.id), QUIET_S, every_s=0.01)
        site.network.let_arrive("overtaken-writes")
        if rival is not None and rival.worked():
            return False
        if rival is not None and not back:  # both have lost, so the next try must work
            sleep(QUIET_S)
            self._must_take(self._take(), "no-takeover")
            return False
        if not back:
            fail("no-session", f"{self._boot.id} reaches etcd again, and has no session")
        sleep(QUIET_S)
        if self._boot.id in site.judges.switched_off:  # it was back too late for the agent's last look
            return False
        if cuts:
            self._held.end()
            sleep(2 * QUIET_S)  # for the release, and then for the way back of its disks
            self._held = Attempt(site, self._holds).must_work("stuck")
        else:
            self._must_write("its return")
        return True

    def _outage_of_taker(self) -> None:
        """Keep it from etcd too, and let it come back first."""
        with self._taker.conditions.under(Fault("away", hits=1)):
            self._until_due()
        if not until(lambda: self._site.etcd.session_end_s(self._taker.boot.id), QUIET_S):
            fail("no-session", f"{self._taker.boot.id} reaches etcd again, and has no session")
        sleep(2)

    def _slow_takeover(self) -> Use:
        """Begin a takeover, and return while its first write is on the way to etcd."""
        aim = "roster" if "reservation" in self._guarantees(self._boot.id) else "grant"
        with self._taker.conditions.under(Fault("overtaken-writes", QUIET_S + 1, aim)) as fault:
            rival = Use(self._site, self._takes)
            until(lambda: fault.hits or rival.thread.ended, QUIET_S, every_s=0.001)
        return rival

    @contextlib.contextmanager
    def _silence(self, how: str) -> Iterator[None]:
        conditions = self._holder.conditions
        world.say("plan", f"{self._holder.name} falls silent: {how}")
        if how == "power":
            self._holder.power_off()
            yield
        elif how == "away":
            with conditions.under(Fault("away", hits=1)):
                yield
        else:
            with conditions.under(Fault("stop-keeper", hits=1)), conditions.under(Fault("stop-daemon", hits=1)):
                over = list[bool]()
                world.thread.process.spawn(self._keep_stopped, over)
                yield
                over.append(True)
                sleep(2)

    def _keep_stopped(self, over: list[bool]) -> None:
        """A stop cannot be cut short, so it is prolonged again and again."""
        while not over:
            for process in self._boot.running.values():
                process.stopped_until_s = world.now + 1.5
            sleep(1)

    def _until_due(self) -> None:
        """Wait for the time that the manual promises. It counts from the holder's last sign of life."""
        sleep(0.1)  # a renewal may be on its way
        sleep((self._site.etcd.session_end_s(self._boot.id) or world.now) + MARGIN_S - world.now)

    # -- the endings -------------------------------------------------------------------------------------------------

    def _take(self) -> Attempt:
        return Attempt(self._site, self._takes._replace(for_s=_LONG_S))

    def _must_take(self, attempt: Attempt, judge: str, within_s: float = AT_ONCE_S) -> Use:
        # An eviction that was cut short looks like another node's, for which the taker waits a few seconds.
        use = attempt.must_work(judge, max(within_s, QUIET_S * bool(self._drill.upset)))
        self._faults.callback(use.end)
        if not self._drill.half:
            self._must_promise(self._taker.boot.id)
        return use

    def _try_to_come_back(self, taken: Use) -> None:
        """The old holder runs again, with its old use. It must stay out, also when the taker has left."""
        if self._boot.host.on:
            if self._dice.random() < 0.3:
                taken.end()
            if self._dice.random() < 0.3:
                play(self._site, [Step("kill-daemon", self._drill.holder)])
            sleep(QUIET_S)
            Use(self._site, self._holds._replace(what="open", for_s=1)).worked()
            if self._dice.random() < 0.5:
                self._held.end()
                sleep(QUIET_S)

    def _move(self) -> None:
        """The taker comes when the use has only just ended."""
        self._held.end()
        sleep(0 if self._drill.older else self._dice.choice((0, 0.1, 2)))
        is_older_array = self._drill.older and self._site.setup.stack == "md"
        self._must_take(self._take(), "stuck", _OLDER_ARRAY_S if is_older_array else MOVE_S)

    def _shut_down(self) -> None:
        """A node that shuts down in order needs no takeover."""
        if self._drill.meanwhile == "outage":
            until_joined(self._site)  # a node that was away waits for its peers' answer, up to a ttl
        daemon = self._boot.running["daemon"]
        self._held.end()
        self._boot.terminate()
        if not until(lambda: not daemon.alive, _STOP_S, every_s=0.05):
            fail("no-end", f"{daemon.name} does not end")
        self._holder.power_off()
        self._must_take(self._take(), "stuck")

    def _reboot(self) -> None:
        self._holder.power_off()
        sleep(self._dice.choice((0, 3)))
        self._holder.power_on()
        if not until(lambda: self._site.etcd.session_end_s(self._holder.boot.id), self._site.setup.ttl_s + MARGIN_S):
            fail("no-session", f"{self._holder.boot.id} has no session, although that of its last boot is over")
        if self._drill.taker == self._drill.holder:
            sleep(QUIET_S)
            until_joined(self._site)
        self._must_take(self._take(), "no-takeover")

    def _evict(self) -> None:
        """A cluster manager has the living holder evicted, and relies on the answer."""
        self._leave_writes_inside()
        if self._drill.upset:
            with self._upset():
                self._ask_for_eviction()
            sleep(QUIET_S)
            until_joined(self._site)
        if not self._ask_for_eviction():
            fail("no-takeover", f"{self._taker.name} cannot evict {self._holder.name}")
        self._try_to_come_back(self._must_take(self._take(), "no-takeover"))

    def _ask_for_eviction(self) -> bool:
        off = self._taker.boot.verb("evict", node=self._holder.name).get("data", {}).get("off", False)
        if off and (self._files() or any(lun.array.inside for lun in self._site.luns)):
            fail("no-proof", f"{self._taker.name} calls {self._holder.name} evicted, and its writes can still land")
        return bool(off)

    def _leave_writes_inside(self) -> None:
        """Let the storage array admit a write of the holder, which only an abort or a reset ends."""
        for path in (path for file in self._files() for path in file.device.paths()[:1]):
            if path.lun:
                path.lun.array.write(path.login, self._boot.id, lies=True)
                self._faults.callback(path.lun.array.land)

    def _take_over(self) -> None:
        site, drill = self._site, self._drill
        promised = self._guarantees(self._boot.id)
        # docs/pools.md: to evict the holder of a mirror, a node must reach all its members.
        evicts = promised == {"reservation"} and not (drill.half and len(site.luns) > 1)
        if evicts:
            self._leave_writes_inside()
        with self._silence(drill.ending):
            self._until_due()
            if drill.probe:
                self._probe()
            if drill.upset:
                with self._upset():
                    Use(site, self._takes).worked()
                sleep(site.setup.ttl_s + QUIET_S)  # a node that has missed etcd evicts nobody for a ttl
            by_itself = evicts or promised == {"cut"}
            taken = self._must_take(self._take(), "no-takeover") if by_itself else self._by_remedy()
        self._try_to_come_back(taken)

    def _probe(self) -> None:
        before = self._guarantees(self._boot.id)
        runs = self._holder.switch.runs
        Use(self._site, self._takes._replace(what="probe")).worked()
        sleep(2)
        if self._guarantees(self._boot.id) != before or self._holder.switch.runs != runs:
            fail("probe", f"a look at its disk has started a takeover from {self._boot.id}")

    @contextlib.contextmanager
    def _upset(self) -> Iterator[None]:
        site, drill = self._site, self._drill
        if drill.upset == "lost-abort":
            for lun in site.luns:
                lun.array.loses.add("reset" if lun.array.lio else "abort")
            yield
            for lun in site.luns:
                lun.array.loses.clear()
        elif drill.upset in agents.FAULTS:
            with self._holder.conditions.under(Fault(drill.upset)):
                yield
                if site.setup.agents == "by-hand":
                    self._taker.boot.verb("fence-run", node=self._holder.name)
                sleep(2 * QUIET_S)
        else:
            aim = "" if drill.upset in disks.FAULTS else drill.cue
            nth = self._dice.choice((1, 1, 2, 3))
            fault = begin(site, Step(drill.upset, drill.taker, 0.5, 0, 3, 0, aim, drill.cue, drill.taker, nth))
            sleep(0.01)
            yield
            fault.join()

    def _by_remedy(self) -> Use:
        """Nothing frees the lease by itself. The first refusal says what does, unless it starts a fence agent."""
        site = self._site
        by_agent = site.setup.agents and self._boot.host.on and not self._holder.switch.runs
        attempt = self._take()
        if not attempt.worked and attempt.remedy.startswith("try again when"):
            attempt = attempt.after_remedy()
        if by_agent and site.setup.agents == "on-demand":
            attempt.must_work("no-takeover", QUIET_S)
        if not attempt.worked:
            attempt = attempt.after_remedy()
        use = self._must_take(attempt, "bad-remedy", QUIET_S)
        if by_agent and self._boot.id not in site.judges.switched_off and not self._boot.host.on:
            fail("no-takeover", f"the fence agent has not switched {self._holder.name} off")
        return use
