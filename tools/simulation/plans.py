# SPDX-License-Identifier: GPL-2.0-or-later
"""Makes a plan from a seed.

Steps at evenly random times seldom meet a window of milliseconds. So a plan is a row of scenes. Each begins with a use
or a blow, and its other steps wait for cues: the moments at which a lease changes its state.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from tools.simulation import agents as simulation_agents
from tools.simulation import network
from tools.simulation.episodes import acts
from tools.simulation.episodes.bursts import VOLUMES, Burst, plan_bursts
from tools.simulation.episodes.copies import Restore, plan_restore
from tools.simulation.episodes.depositions import Deposition, plan_depositions
from tools.simulation.episodes.drills import LAPSES, RESTARTS, SILENCES, Drill
from tools.simulation.episodes.episodes import EPISODES
from tools.simulation.machine import disks, full_filesystems
from tools.simulation.machine.uses import TOOLS
from tools.simulation.play import BLOWS, DELAYS, LOSSES, READY_S
from tools.simulation.steps import Step
from tools.simulation.storage import MIRRORS, STACKS, TAKEOVERS, Setup

_STORM_S = 60
_START_S = 30  # of a short seed
_PLAIN = ("mount", "mount", "mount", "fsconfig", "fsconfig", "open", "open", "fsck")
_ALIKE = {"open": ("open", "swap", "table"), "fsck": tuple(TOOLS)}
_MORE_USES = {"partitions": ("repartition",), "btrfs": ("grow", "grow")}
_WORST = {"grant": "overtaken-writes", "rewrite": "late-answers", "release": "stuck-writes"}  # they come more often
_SILENCES = (("away",), ("stop-keeper",), ("stop-keeper", "stop-daemon"), ("stop-keeper", "stop-daemon"), ("power",))
_OF_READS = ("late-answers", "late-answers", "slow", "lossy")
_OF_WRITES = ("late-answers", "late-writes", "stuck-writes", "overtaken-writes", "lost-answers", "repeats")


@dataclass(frozen=True)
class Plan:
    seed: int
    setup: Setup
    steps: tuple[Step, ...]
    drills: tuple[Drill, ...] = ()  # after the steps; that of an older use comes before them
    episode: str = ""  # after the steps too
    depositions: tuple[Deposition, ...] = ()  # after the drills
    restore: Restore | None = None  # last of all
    bursts: tuple[Burst, ...] = ()  # between the drills and the depositions


def make(seed: int, **fixed: Any) -> Plan:
    """The last digit of a seed says its kind. ``fixed``: the fields of the setup that the seed does not choose."""
    plan = _of_luns(seed, fixed)
    plan = replace(plan, depositions=plan_depositions(seed, plan.setup), restore=plan_restore(seed, plan.setup))
    if plan.setup.stack == "volumes" and not plan.episode:
        setup = replace(plan.setup, volumes=fixed.get("volumes", VOLUMES))
        plan = replace(plan, setup=setup, bursts=plan_bursts(seed, setup))
    if plan.setup.ruled:
        return plan
    dice = random.Random(f"nameless {seed}")
    setup = replace(plan.setup, nameless=dice.choice(("ext4", "ext4", "xfs", "lvm")))
    return replace(plan, setup=setup, steps=(*plan.steps, *_nameless_uses(dice, plan)))


def _nameless_uses(dice: random.Random, plan: Plan) -> Iterator[Step]:
    """Plan mounts of the virtio disks, from the first moment until the last fault."""
    end_s = max((step.at_s for step in plan.steps), default=0)
    for at_s, node in itertools.product(range(0, int(end_s), 6), range(plan.setup.nodes)):
        for_s = dice.choice((0.1, 1, 1, 8, 20))
        step = Step(dice.choice(("mount", "fsconfig")), node, for_s, round(at_s + dice.uniform(0, 6), 3), nameless=True)
        yield step._replace(disk=dice.choice((0, 0, 1)))


def _of_luns(seed: int, fixed: Mapping[str, Any]) -> Plan:
    dice = random.Random(seed)
    setup = Setup(
        stack=dice.choice(STACKS),
        takeover=dice.choice(TAKEOVERS),
        nodes=dice.choice((2, 2, 2, 3)),
        ttl_s=dice.choice((12, 12, 12, 12, 30)),
        wait_s=dice.choice((0, 0, 0, 0, 3)),
        install_s=dice.choice((0, 1)),
        lio=bool(seed % 2),
    )
    if random.Random(f"rule {seed}").random() < 0.5:
        setup = replace(setup, ruled=False, wait_s=0)  # only a rule lets a caller wait for a lease
    if seed % 10 in (9, 0):
        name = list(EPISODES)[(seed - 1) // 10 % len(EPISODES)]
        setup = replace(setup, stack=dice.choice(EPISODES[name].stacks), takeover=dice.choice(EPISODES[name].takeovers))
        return Plan(seed, replace(setup, **{"nodes": 2, "ttl_s": 12, "install_s": 0, **fixed}), (), episode=name)
    agents = dice.choice(("", "by-hand", "on-demand"))
    setup = replace(setup, **fixed)
    setup = replace(setup, agents=fixed.get("agents", agents * (setup.takeover == "none")))
    if seed % 10 in (6, 7, 8):
        setup = replace(setup, **{"nodes": 2, "ttl_s": 12, "install_s": 1, **fixed})
        return Plan(seed, setup, tuple(_Scenes(dice, setup).only_starts()))
    drills = _drills(dice, setup)
    steps = _Scenes(dice, setup).all(installs=not drills[0].older)
    return Plan(seed, setup, (*steps, *_administration(dice, setup), *_fillings(seed, setup)), drills)


def _administration(dice: random.Random, setup: Setup) -> Iterator[Step]:
    """Plan an administrator's acts. The last edit outlasts a session, and comes late, because it keeps its disk."""
    terms = ("host-name", *acts.OF_TERMS, *(acts.OF_CUT if setup.takeover == "cut" else ()))
    edits = (tuple(acts.SAFE), 3, READY_S), (terms, 3, READY_S), (terms, setup.ttl_s + 3, _STORM_S - 10)
    for kinds, for_s, from_s in edits:
        at_s = round(dice.uniform(from_s, _STORM_S + 5), 3)
        yield Step("edit", dice.randrange(setup.nodes), for_s, at_s, disk=dice.randrange(2), twist=dice.choice(kinds))
    if setup.stack in ("disks", "md") and dice.random() < 0.4:
        yield Step("late-lun", dice.randrange(1, setup.nodes), dice.choice((5, 10, 30)), disk=dice.randrange(2))


def _fillings(seed: int, setup: Setup) -> Iterator[Step]:
    """Plan full filesystems for half of the seeds. One of them may last through a reboot."""
    dice = random.Random(f"room {seed}")
    for name in dice.choices((full_filesystems.RUN, *full_filesystems.FAULTS), k=dice.choice((0, 0, 2, 4))):
        how = " ".join(word for word in full_filesystems.WAYS if dice.random() < 0.5)
        at_s = round(dice.uniform(READY_S, _STORM_S), 3)
        step = Step(name, dice.randrange(setup.nodes), dice.choice((2, 8, 20)), at_s, twist=how)
        yield step
        if name == full_filesystems.STATE and dice.random() < 0.5:
            yield Step("power", step.node, 0.5, round(at_s + 0.5, 3))


def _drills(dice: random.Random, setup: Setup) -> tuple[Drill, ...]:
    """Plan a takeover, and one more drill. Only mirrors often have an older use, because the scenes need those too."""
    older = bool(setup.install_s) and dice.random() < (0.7 if setup.stack == "md" else 0.25)
    evicts = ("evict",) * (setup.takeover == "reserve" and not older)
    first = dice.choice(("move", "move", "move", "away") if older else ("move", "shutdown", "reboot", *evicts))
    return _drill(dice, setup, first, older=older), _drill(dice, setup, dice.choice(SILENCES), older=False)


def _drill(dice: random.Random, setup: Setup, ending: str, *, older: bool) -> Drill:
    uses = ("mount", "fsconfig") * (4 if setup.stack in MIRRORS else 1) + ("open", "fsck", "guest")
    holder = 0 if older else dice.randrange(setup.nodes)
    holds = dice.choice((*uses, *("grow",) * 6 * (setup.stack == "btrfs" and not older)))
    drill = Drill(
        ending,
        holds,
        dice.choice(uses),
        holder,
        (holder + dice.randrange(ending != "reboot", setup.nodes)) % setup.nodes,
        dice.randrange(1 if setup.stack == "btrfs" else 2),
        older=older,
        probe=dice.random() < 0.3,
    )
    if others_of_its_kind := _ALIKE.get(drill.takes):
        drill = drill._replace(takes=random.Random(str((setup, drill))).choice(others_of_its_kind))
    if drill.holder != drill.taker and dice.random() < 0.7:
        drill = drill._replace(meanwhile=dice.choice((*RESTARTS, *LAPSES, "race", "rival", "hiccup")))
    others = [node for node in range(setup.nodes) if node != holder]
    if setup.stack in ("disks", "partitions", "volumes") and drill.meanwhile != "outage" and not older:
        drill = drill._replace(beside=dice.choice((None, *others)))
    mirrored = setup.stack == "md" and {holds, drill.takes} <= {"mount", "fsconfig"}
    if (mirrored or setup.stack == "multipath") and ending != "evict" and dice.random() < (0.8 if older else 0.3):
        return drill._replace(half=True, meanwhile=drill.meanwhile * (drill.meanwhile in RESTARTS))
    if (setup.agents or setup.takeover != "none") and dice.random() < 0.5:
        cue = dice.choice(("grant", *("roster", "reserve") * 2 * (setup.takeover == "reserve")))
        upsets = ["kill-daemon", *(disks.FAULTS if cue == "reserve" else ("lost-answers", "late-writes", "repeats"))]
        upsets += ["lost-abort"] * 2 * (setup.takeover == "reserve")
        drill = drill._replace(upset=dice.choice(simulation_agents.FAULTS if setup.agents else upsets), cue=cue)
    return drill


class _Scenes:
    """Each seed has only some kinds of fault, so that these meet each other often."""

    def __init__(self, dice: random.Random, setup: Setup) -> None:
        self._dice = dice
        self._setup = setup
        self._uses = (*_PLAIN, *_MORE_USES.get(setup.stack, ()))
        self._delays = dice.sample(DELAYS, dice.randint(2, 5))
        self._losses = LOSSES[:1] if setup.stack in ("partitions", "volumes") else LOSSES
        blows = [blow for blow in BLOWS if blow != "expire" or setup.takeover != "cut"]  # a cut trusts etcd's clock
        self._blows = dice.sample([*blows, *self._losses], dice.randint(1, 3))
        self._cues = [
            "grant",
            "grant",
            "release",
            "release",
            "flush",
            "mounts",
            "record",
            "begin",
            "inquiry",
            "sectors",
        ]
        self._cues += ["reserve", "roster"] * 2 * (setup.takeover == "reserve")
        self._steps: list[Step] = []
        self._scene = Step("")  # its time, its node and its disk

    def all(self, *, installs: bool) -> list[Step]:
        """``installs``: the scenes begin with the cluster, and not after a drill."""
        setup = self._setup
        scenes = (
            [self._race] * 8
            + [self._restart] * 3
            + [self._silence] * {"none": 1, "cut": 2, "reserve": 3}[setup.takeover]
        )
        scenes += [self._split] * 5 * (setup.stack in (*MIRRORS, "multipath"))
        scenes += [*[self._migration] * 3, self._stranger] * (setup.stack not in MIRRORS)
        if setup.install_s and installs:
            self._installation()
        at_s = READY_S
        while at_s < _STORM_S:
            self._scene = Step("", self._dice.randrange(setup.nodes), at_s=round(at_s, 3), disk=self._dice.randrange(2))
            at_s += self._dice.choice(scenes)() * self._dice.uniform(0.7, 1.3)
        self._noise()
        if self._dice.random() < 0.3:
            self._reader(self._dice.randrange(setup.nodes), self._dice.randrange(2), _STORM_S)
        return self._steps

    def only_starts(self) -> list[Step]:
        """Plan an installation and restarts of the first node's daemon, whose looks at all processes are slow."""
        dice = self._dice
        first = self._scene = Step("", disk=dice.randrange(2))
        if dice.random() < 0.6:
            self._reader(0, first.disk, _START_S)
        self._add(self._uses, (0,), for_s=dice.choice((1.2, 1.4, 1.4, 3, 20)), twist=dice.choice(("", "mmp")))
        self._add(("slow-look",), (0,), for_s=_START_S, size_s=dice.choice((6, 12, 25)))
        if dice.random() < 0.3:
            self._add(("slow-disks",), (0,), for_s=_START_S, size_s=dice.choice((0.1, 1)))
        if self._setup.stack not in MIRRORS and dice.random() < 0.6:
            self._add(("stranger",), (_START_S,), at_s=dice.choice((2, 4, 4)))
        for _ in range(dice.choice((0, 0, 1, 2))):
            self._add(("kill-daemon", "restart", "reload"), (0.1, 0.5), at_s=round(dice.uniform(2, _START_S), 3))
        for at_s in range(2, _START_S, 2):
            self._scene = first._replace(at_s=at_s + dice.random())
            self._add(self._uses, (0.1, 0.1, 3), elsewhere=0.1)
        return self._steps

    def _reader(self, node: int, disk: int, for_s: float) -> None:
        self._steps.append(Step("read", node, round(for_s * self._dice.uniform(0.5, 1), 3), disk=disk))

    def _noise(self) -> None:
        """Single reads and renewals go wrong all the time, so that the rounds have old news."""
        for at_s, node in itertools.product(range(0, _STORM_S, 2), range(self._setup.nodes)):
            self._scene = Step("", node, at_s=round(at_s + self._dice.uniform(0, 2), 3))
            cue = self._dice.choice(("read", "read", "read", "session"))
            self._add(_OF_READS, (0.01,), cue, twist=cue, size_s=self._dice.choice((0.03, 0.1, 0.3, 1)))

    def _other(self, step: Step) -> int:
        return (step.node + self._dice.randrange(1, self._setup.nodes)) % self._setup.nodes

    def _add(
        self,
        kinds: Sequence[str],
        lengths: Sequence[float],
        cue: str = "",
        lags: Sequence[float] = (0,),
        elsewhere: float = 0.0,
        **more: Any,
    ) -> None:
        """Add a step of one of these kinds. ``elsewhere``: the chance that it is on another node than the scene."""
        dice = self._dice
        scene = self._scene
        step = scene._replace(
            what=dice.choice(kinds),
            node=self._other(scene) if dice.random() < elsewhere else scene.node,
            for_s=round(dice.choice(lengths) * dice.uniform(0.5, 1), 3),
            at_s=round(scene.at_s + 0.01 * (not cue), 3),  # the others lie in wait by then
            size_s=dice.choice((0.1, 0.3, 1, 1, 4, 8)),
            cue=cue,
            cue_node=scene.node if cue else 0,
            lag_s=round(dice.choice(lags) * dice.uniform(0.5, 1), 3),
        )
        self._steps.append(step._replace(**more))

    def _use(
        self, lengths: Sequence[float], cue: str = "", lags: Sequence[float] = (0,), elsewhere: float = 0.0, **more: Any
    ) -> None:
        twist = self._dice.choice(("", "", "", "pause", "dirty", "dirty", "restart", "kill"))
        disk = self._scene.disk ^ (self._dice.random() < 0.2)
        self._add(self._uses, lengths, cue, lags, elsewhere, twist=twist, disk=disk, **more)

    def _trouble(self, cue: str, worst: float = 0.15, tries: Sequence[int] = (1, 1, 1, 2)) -> None:
        """Add faults at a cue. If the cue is a request or a command, one of them aims at one of these ``tries``."""
        dice = self._dice
        if cue in (*network.WRITES, *disks.COMMANDS):
            what = dice.choice(_OF_WRITES if cue in network.WRITES else disks.FAULTS)
            what = _WORST.get(cue, what) if dice.random() < worst else what
            self._add((what,), (0.01, 0.01, 0.01, 1, 5), cue, twist=cue, nth=dice.choice(tries))
            if what == "overtaken-writes":  # these two wait for something to happen
                self._use((0.02,), cue, elsewhere=1)
            elif what == "stuck-writes":
                self._use((0.3, 2), cue, (0.02, 1, 4), elsewhere=0.2)
        if dice.random() < 0.5:
            self._add(self._delays, (0.3, 1, 3), cue, (0, 0, 0.05), elsewhere=0.25)
        if dice.random() < 0.1:
            self._add(self._blows, (0.1, 1, 5), cue, (0, 0, 1), elsewhere=0.1, disk=dice.randrange(2))

    # Each scene returns the usual time until the next one.

    def _race(self) -> float:
        """A short use meets faults, and other uses come at those moments."""
        self._use((0.1, 1, 3))
        for cue in dict.fromkeys(self._dice.sample(self._cues, 5)):
            self._trouble(cue)
            if self._dice.random() < (0.6 if cue in ("grant", "release") else 0.1):
                self._use((0.01, 0.3, 2, 6), cue, (0, 0, 0.02, 1, 4), elsewhere=0.5)
        return 3

    def _installation(self) -> None:
        """Uses begin before the gate counts, and before it enforces."""
        database = ("open",), (8, 28, 28), (0.1, 14, 14)  # its files outlast the daemon's first rounds
        kinds, older_s, counted_s = self._dice.choice(((self._uses, (2, 8, 20), (0.1, 5, 8)), database))
        for _ in range(self._dice.randint(1, 2)):
            self._use(older_s, what=self._dice.choice(kinds))
        for cue in ("attach", "start"):
            if self._dice.random() < 0.6:
                self._use(counted_s, cue, what=self._dice.choice(kinds))
        self._first_rounds()

    def _restart(self) -> float:
        """Callers come and go while a new daemon takes up its work."""
        if self._dice.random() < 0.3:
            self._use((1, 4, 8))
        self._add(("kill-daemon", "restart") * 4 + ("power",), (0.1, 0.5), at_s=self._scene.at_s + 0.2)
        adoptions = self._first_rounds()
        self._use((0.1, 12, 12, 12), "start", until=self._dice.choice(("", *[" ".join(["rewrite"] * adoptions)] * 3)))
        return 8

    def _first_rounds(self) -> int:
        """Disturb them. Returns how often the daemon must try to adopt its leases."""
        adoptions = self._dice.choice((1, 2, 2))
        if self._dice.random() < 0.8:
            self._add(("slow-look",), (0.1,), "look", size_s=self._dice.choice((4, 6, 20)))
        if adoptions > 1:
            self._add(("late-writes", "lost-answers"), (0.01,), "rewrite", twist="rewrite")
        self._trouble("rewrite", 0.6, (adoptions,))
        self._trouble("release", 0.6, (1, 2, 2))
        return adoptions

    def _silence(self) -> float:
        """A holder falls silent for longer than its session lasts, and other nodes want its disk."""
        ttl_s = self._setup.ttl_s
        if self._scene.at_s + 2 * ttl_s > _STORM_S + 10:
            return 0
        dice = self._dice
        holder = self._scene._replace(at_s=self._scene.at_s + 2)
        self._scene = holder
        cue = dice.choice(("begin", "begin", "begin", "grant", "reserve" if "reserve" in self._cues else "flush"))
        silent_s = round(ttl_s * dice.uniform(1.3, 2), 3)
        longer_s = 15 if self._setup.takeover == "reserve" else 3  # an evicted use must outlast its successor's
        self._add(self._uses, (0,), for_s=silent_s + dice.choice((-4, longer_s, longer_s)))
        for what in dice.choice(_SILENCES):
            self._add((what,), (0,), cue, for_s=silent_s)
        for share in (0.95, 1.2, 1.5):
            self._scene = holder._replace(node=self._other(holder), at_s=round(holder.at_s + ttl_s * share, 3))
            self._race()
        return silent_s

    def _split(self) -> float:
        """A user loses one disk or path. The link between two sites may cost another node the other one."""
        dice = self._dice
        holder = self._scene
        self._add((*self._uses, *_MORE_USES.get(self._setup.stack, ()) * 2), (3, 12, 12))
        self._add(self._losses, (1, 10, 10), dice.choice(("begin", "begin", "begin", "grant")), (0, 1))
        rival = self._other(holder)
        if dice.random() < 0.7:
            self._steps.append(self._steps[-1]._replace(node=rival, disk=1 - holder.disk))
        self._use((0.3, 2), "begin", (4, 6), node=rival)
        self._trouble("release")
        self._use((0.3, 2), "release", (0.02, 1, 4), elsewhere=0.8)
        return 8

    def _stranger(self) -> float:
        """A machine outside the cluster mounts a disk, which the nodes then try."""
        self._add(("stranger",), (4, 10))
        for lag_s in (0.1, 1, 3):
            self._add(self._uses, (0.1, 1), elsewhere=0.5, at_s=round(self._scene.at_s + lag_s, 3))
        return 3

    def _migration(self) -> float:
        """A guest moves, and other programs try to slip in."""
        self._add(("guest",), (6, 12))
        self._add(("migrate",), (1, 4), "begin", (0.1, 1), elsewhere=1)
        self._add(("restore", "migrate", "open", "mount"), (1, 3), "begin", (1, 3, 5), elsewhere=0.7)
        source = self._scene
        for node in (source.node, self._steps[-2].node):
            self._scene = source._replace(node=node, at_s=round(source.at_s + 1, 3))
            for cue in ("grant", "release"):
                self._trouble(cue)
        return 6
