# SPDX-License-Identifier: GPL-2.0-or-later
"""Stories of MMP blocks, mostly while the daemon's first look at all processes is slow."""

from __future__ import annotations

from tools.simulation.play import begin, play
from tools.simulation.site import Site
from tools.simulation.steps import Step
from tools.simulation.storage import Setup
from tools.simulation.stories.story import story

_SLOW_LOOK = Step("slow-look", for_s=30, size_s=20)
_STRANGER = Step("stranger", for_s=30, at_s=3)
_OLDER = Step("fsck", for_s=1.4)


@story(Setup(install_s=1, ttl_s=12))
def _ended_use_beside_a_reader(site: Site) -> None:
    """The look sees an fsck, which ends. A reader hides that, and a machine outside the cluster mounts the disk."""
    tries = (Step("open", at_s=at_s) for at_s in range(6, 30, 2))
    play(site, [Step("read", for_s=30), _OLDER, _SLOW_LOOK, _STRANGER, *tries])
    assert site.counts["vetoes"] and site.counts["uses"] == 1


@story(Setup(install_s=1, ttl_s=12))
def _ended_use_on_a_slow_disk(site: Site) -> None:
    """The same without a reader. The look ends while a caller waits for the marks."""
    begin(site, Step("slow-disks", for_s=30, at_s=5))
    play(site, [_OLDER, _SLOW_LOOK, _STRANGER, *(Step("mount", at_s=at_s) for at_s in range(6, 30))])
    assert site.counts["vetoes"] and site.counts["uses"] == 1


@story(Setup(install_s=1, ttl_s=12))
def _ended_use_gets_a_lease(site: Site) -> None:
    """No caller comes. The daemon may lease the disk for the fsck that it has seen, but must not open it to writers."""
    play(site, [Step("read", for_s=30), _OLDER, _SLOW_LOOK])


@story(Setup(install_s=1, ttl_s=12))
def _own_mark_during_the_first_look(site: Site) -> None:
    """A program from before the installation keeps an MMP block alive. That refuses no other program on its node."""
    tries = (Step("open", at_s=at_s) for at_s in range(6, 30, 4))
    play(site, [Step("open", for_s=40, twist="mmp"), _SLOW_LOOK, *tries])


@story(Setup(stack="partitions", ttl_s=12))
def _caller_waits_on_a_marked_partition(site: Site) -> None:
    """The whole disk is granted meanwhile. The caller's file is no use, so the marks on its partition still count."""
    play(site, [_STRANGER, Step("repartition", at_s=6), Step("open", at_s=6.001)])
    assert site.counts["vetoes"] and not site.counts["uses"]
