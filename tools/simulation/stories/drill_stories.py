# SPDX-License-Identifier: GPL-2.0-or-later
"""Stories of failovers: each way of takeover, for each kind of disk and use, whatever the seeds happen to draw."""

from __future__ import annotations

from enforcer.daemon.fencing.fences import FIRST_PAUSE_S
from tools.simulation.conditions import Fault
from tools.simulation.episodes.drills import Drill, hold_drill
from tools.simulation.judges.quiet import Attempt, settle
from tools.simulation.play import play
from tools.simulation.scheduler import sleep
from tools.simulation.site import Site
from tools.simulation.steps import Step
from tools.simulation.storage import Setup
from tools.simulation.stories.story import story

_TTL_S = 12  # each virtual second costs CPU


def _hold(site: Site, *drills: Drill) -> None:
    if not drills[0].older:
        settle(site)
    for drill in drills:
        hold_drill(site, drill)


@story(Setup(ttl_s=_TTL_S))
def _takeovers_by_hand(site: Site) -> None:
    _hold(
        site,
        Drill("away", "open", "fsck", meanwhile="rival"),
        Drill("reboot", takes="guest", meanwhile="restart"),
        Drill("move", "open", meanwhile="lapse"),
        Drill("shutdown", "open"),
    )


@story(Setup("partitions", ttl_s=_TTL_S, agents="by-hand"))
def _takeovers_by_fence_run(site: Site) -> None:
    _hold(site, Drill("away", meanwhile="rival"), Drill("away", upset="switch-stuck"), Drill("power"))


@story(Setup(ttl_s=_TTL_S, agents="on-demand"))
def _takeovers_by_an_agent(site: Site) -> None:
    _hold(
        site,
        Drill("away", meanwhile="outage", probe=True),
        Drill("stopped", "open", holder=1, taker=0, upset="switch-says-off"),
    )


@story(Setup(takeover="cut", ttl_s=_TTL_S))
def _takeovers_after_a_cut(site: Site) -> None:
    _hold(
        site,
        Drill("away", takes="fsck", meanwhile="race", probe=True),
        Drill("stopped", "open", "guest", meanwhile="kill-daemon"),
        Drill("move", meanwhile="hiccup"),
    )


@story(Setup("multipath", "cut", ttl_s=_TTL_S))
def _map_after_a_cut(site: Site) -> None:
    _hold(site, Drill("away", takes="table", meanwhile="lapse"))


@story(Setup("volumes", "cut", ttl_s=_TTL_S))
def _volume_after_a_cut(site: Site) -> None:
    _hold(site, Drill("away", "guest", "guest", meanwhile="lapse", beside=1))


@story(Setup("md", "cut", ttl_s=_TTL_S))
def _mirror_after_a_cut(site: Site) -> None:
    """An array whose disks are all cut off still runs, so nothing may say that it has stopped."""
    _hold(site, Drill("away", half=True), Drill("move", meanwhile="outage"))


@story(Setup(takeover="reserve", ttl_s=_TTL_S))
def _takeovers_by_reservation(site: Site) -> None:
    _hold(
        site,
        Drill("away", takes="fsck", meanwhile="race", probe=True),
        Drill("stopped", "open", "swap", meanwhile="outage", upset="lost-abort"),
        Drill("evict", meanwhile="kill-daemon"),
    )


@story(Setup("volumes", "reserve", nodes=3, ttl_s=_TTL_S, lio=True))
def _eviction_beside_a_third_node(site: Site) -> None:
    _hold(site, Drill("away", "guest", "guest", beside=2))


@story(Setup("multipath", "reserve", ttl_s=_TTL_S))
def _eviction_from_a_map(site: Site) -> None:
    _hold(site, Drill("away", upset="kill-daemon", cue="reserve"), Drill("reboot", half=True))


@story(Setup("md", "reserve", ttl_s=_TTL_S))
def _eviction_from_a_mirror(site: Site) -> None:
    _hold(site, Drill("away", meanwhile="restart"), Drill("evict"))


@story(Setup("btrfs", "reserve", ttl_s=_TTL_S))
def _btrfs_moves_by_fsconfig(site: Site) -> None:
    """btrfs opens its disks before the gate can ask. The daemon must be asked all the same."""
    _hold(site, Drill("move", takes="fsconfig"), Drill("power", "grow", "fsconfig"))


@story(Setup("md", ttl_s=_TTL_S, install_s=1))
def _older_mirror_moves_without_a_half(site: Site) -> None:
    """md's own open of the dead half is no sign of unwritten pages."""
    _hold(site, Drill("move", half=True, older=True))


@story(Setup(ttl_s=_TTL_S, install_s=1))
def _older_file_moves(site: Site) -> None:
    """No event tells of its close, and the taker comes at once."""
    _hold(site, Drill("move", "open", older=True))


@story(Setup(takeover="cut", ttl_s=30))
def _keeper_restarts_in_a_short_outage(site: Site) -> None:
    """The deadline of the keeper before stands until etcd answers."""
    settle(site)
    use = Attempt(site, Step("mount", for_s=20)).must_work("stuck")
    play(site, [Step("away", for_s=8), Step("kill-keeper", at_s=0.1)])
    assert not any(file.device.cut for file in site.nodes[0].boot.kernel.block.files) and use.worked()


@story(Setup(ttl_s=_TTL_S, agents="on-demand"))
def _agent_tries_again_after_its_pause(site: Site) -> None:
    settle(site)
    holder = site.nodes[0]
    Attempt(site, Step("mount", for_s=100)).must_work("stuck")
    with holder.conditions.under(Fault("away", hits=1)):
        sleep(2 * _TTL_S)
        with holder.conditions.under(Fault("switch-fails")):
            assert not Attempt(site, Step("mount", 1)).worked
            sleep(FIRST_PAUSE_S + 10)
        Attempt(site, Step("mount", 1))
        sleep(10)
        Attempt(site, Step("mount", 1)).must_work("no-takeover")
