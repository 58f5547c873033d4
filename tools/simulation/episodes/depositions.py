# SPDX-License-Identifier: GPL-2.0-or-later
"""Wrong confirmations: an administrator calls a node fenced that runs, and another node takes its disk."""

from __future__ import annotations

import contextlib
import random
from typing import NamedTuple

from tools.simulation.conditions import Fault
from tools.simulation.judges.quiet import QUIET_S, Attempt, fail, settle
from tools.simulation.machine.uses import Use
from tools.simulation.play import begin, play
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.site import Site
from tools.simulation.steps import Step
from tools.simulation.storage import Setup

_LONG_S = 1000.0
_LOST_S = 30.0  # a node waits no longer for a lost answer
_USES = ("mount", "mount", "fsconfig", "open", "guest")
_FAULTS = ("kill-daemon", "kill-daemon", "restart", "kill-keeper", "reload", "slow", "lossy", "late-answers")


class Deposition(NamedTuple):
    """The holder is out of sight, unless the confirmation is ``forced``."""

    holds: str = "mount"
    takes: str = "mount"
    holder: int = 0
    taker: int = 1
    disk: int = 0
    forced: bool = False
    beside: bool = False  # the holder uses the other disk too, which nobody takes
    leaves: bool = False  # the taker has ended its use when the holder returns
    meanwhile: str = ""  # a fault of the holder after the takeover
    at_return: str = ""  # one more, while it returns


def plan_depositions(seed: int, setup: Setup) -> tuple[Deposition, ...]:
    """Plan one for half of the seeds. It has its own dice, so the rest of their plans does not depend on it."""
    dice = random.Random(f"deposition {seed}")
    if dice.random() < 0.5:
        return ()
    holder, taker = dice.sample(range(setup.nodes), 2)
    return (
        Deposition(
            dice.choice(_USES),
            dice.choice(_USES),
            holder,
            taker,
            dice.randrange(1 if setup.stack == "btrfs" else 2),
            forced=dice.random() < 0.25,
            beside=setup.stack in ("disks", "partitions", "volumes") and dice.random() < 0.7,
            leaves=dice.random() < 0.5,
            meanwhile=dice.choice(("", *_FAULTS[:5])),
            at_return=dice.choice(("", "", *_FAULTS)),
        ),
    )


def depose(site: Site, what: Deposition) -> None:
    """Play it in a cluster that has settled, and leave the cluster settled."""
    world.say("plan", str(what))
    holder, taker = site.nodes[what.holder], site.nodes[what.taker]
    boot = holder.boot
    with contextlib.ExitStack() as uses:
        for step in [Step(what.holds, disk=what.disk), *[Step("mount", disk=1 - what.disk)] * what.beside]:
            uses.callback(Attempt(site, step._replace(node=what.holder, for_s=_LONG_S)).must_work("stuck").end)
        with contextlib.nullcontext() if what.forced else holder.conditions.under(Fault("away", hits=1)):
            until(lambda: what.forced or not site.etcd.session_end_s(boot.id), site.setup.ttl_s + QUIET_S)
            site.judges.stops.given_up.add(boot.id)
            if not taker.boot.verb("fence-confirm", node=holder.name, boot_id=boot.id, force=what.forced).get("ok"):
                fail("bad-remedy", f"{taker.name} cannot confirm {boot.id} as fenced")
            taken = Attempt(site, Step(what.takes, what.taker, _LONG_S, disk=what.disk)).must_work(
                "no-takeover", QUIET_S
            )
            uses.callback(taken.end)
            if what.leaves:
                taken.end()
                sleep(QUIET_S)
            play(site, [Step(what.meanwhile, what.holder)] if what.meanwhile else [])
        if what.at_return:
            begin(site, Step(what.at_return, what.holder, 1, size_s=0.3)).join()
            until(lambda: not site.network.has_waiters(), _LOST_S)  # it has not reached etcd before
        site.judges.stops.must_stop(boot.kernel, (site.setup.ttl_s / 6 + QUIET_S) * (site.setup.takeover == "reserve"))
        sleep(QUIET_S)  # the judges see whether any other use is stopped
        Use(site, Step(what.holds, what.holder, disk=what.disk)).worked()
    settle(site)
    site.counts["depositions"] += 1
