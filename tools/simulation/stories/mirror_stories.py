# SPDX-License-Identifier: GPL-2.0-or-later
"""Stories of mirrors: no refusal starts an outdated half, and no two nodes get one half each.

In those of md, the first disk is the good member. ``Step.disk`` is the one that mdadm probes first.
"""

from __future__ import annotations

from tools.simulation.conditions import Fault
from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S, begin, play
from tools.simulation.scheduler import sleep, until
from tools.simulation.site import Site
from tools.simulation.steps import Step
from tools.simulation.storage import Setup
from tools.simulation.stories.story import story

_MD = Setup("md")
_GOOD = 0
_OLD = 1


def _outdate(site: Site) -> None:
    """Run the mirror on the second node, which lacks one disk."""
    sleep(READY_S)
    play(site, [Step("disk-gone", 1, for_s=2, disk=_OLD), Step("mount", 1, at_s=1)])
    assert until(lambda: not site.judges.left_over("res"), 30)
    assert site.luns[_GOOD].events > site.luns[_OLD].events


def _after_probe(site: Site) -> None:
    assert site.nodes[0].conditions.wait_for("probed", 30)


@story(_MD)
def _daemon_dies_between_members(site: Site) -> None:
    """mdadm has got the outdated member. Then the kernel refuses the good one, and nobody answers the ioctl."""
    _outdate(site)
    Use(site, Step("mount", disk=_OLD))
    _after_probe(site)
    play(site, [Step("kill-daemon", for_s=2, cue="sectors")])


@story(_MD)
def _member_refused_without_daemon(site: Site) -> None:
    """The kernel refuses the good member, and a new daemon is asked for the other one."""
    _outdate(site)
    begin(site, Step("kill-daemon", for_s=1))
    sleep(0.5)
    Use(site, Step("mount", disk=_GOOD, twist="pause", size_s=5))


@story(_MD)
def _member_refused_by_last_daemon(site: Site) -> None:
    """A daemon refuses the good member and dies. No event tells the next one of that."""
    _outdate(site)
    Use(site, Step("open", 1, for_s=2, disk=_GOOD))
    sleep(1)
    Use(site, Step("mount", disk=_GOOD, twist="pause", size_s=8))
    _after_probe(site)
    play(site, [Step("kill-daemon", for_s=1)])


@story(_MD)
def _member_refused_before_its_label(site: Site) -> None:
    """The label of the good member comes too late, so its refusal names no pool."""
    _outdate(site)
    with site.nodes[0].conditions.under(Fault("hung-disks", aim="sectors")):
        Use(site, Step("mount", disk=_GOOD))
        _after_probe(site)


@story(_MD)
def _mirror_with_a_dead_member(site: Site) -> None:
    """A disk that is refused because it is dead does not keep the mirror from starting."""
    _outdate(site)
    dead = begin(site, Step("disk-down", for_s=30, disk=_OLD))
    sleep(1)
    assert Use(site, Step("mount", disk=_OLD)).worked()
    assert site.nodes[0].refusals
    dead.join()


@story(_MD)
def _good_member_goes_late(site: Site) -> None:
    """The mirror moves while a program on its last node has the good member open."""
    _outdate(site)
    play(site, [Step("disk-gone", 1, 3, disk=_OLD), Step("mount", 1, 1, at_s=1), Step("open", 1, 20, at_s=1.5)])
    sleep(15)
    Use(site, Step("mount", disk=_GOOD))


@story(Setup("md", ttl_s=12, install_s=1))
def _older_mirror_loses_an_array(site: Site) -> None:
    """The mirror is older than the product. One storage array dies, and the mirror is moved in order."""
    mirror = Use(site, Step("fsconfig", for_s=20, twist="whole"))
    sleep(15)
    dead = [begin(site, Step("disk-down", node, for_s=20, disk=_OLD)) for node in (0, 1)]
    assert mirror.worked()
    assert Use(site, Step("mount", 1, twist="whole")).worked(), site.nodes[1].refusals
    for thread in dead:
        thread.join()


@story(Setup("btrfs"))
def _grown_btrfs_loses_far_disks(site: Site) -> None:
    """``btrfs device add`` has made the mirror. Then each node loses another disk."""
    sleep(READY_S)
    Use(site, Step("grow", for_s=30))
    assert until(lambda: site.luns[1].labels, 5)
    sleep(5)
    play(site, [Step("disk-gone", 0, 30, disk=1), Step("disk-gone", 1, 30, disk=0), Step("mount", 1, at_s=20)])


def _lose_a_disk_while_growing(site: Site, gone_s: float) -> None:
    sleep(READY_S)
    Use(site, Step("grow", for_s=25))
    assert until(lambda: site.luns[1].labels, 5, every_s=0.001)
    faults = [Step("kill-daemon", for_s=0.2), Step("disk-gone", 0, gone_s, disk=0), Step("disk-gone", 1, 25, disk=1)]
    with site.nodes[0].conditions.under(Fault("stuck-writes", aim="grant")):
        play(site, [*faults, Step("mount", 1, at_s=8)])
    assert site.nodes[1].refusals


@story(Setup("btrfs", ttl_s=12))
def _btrfs_loses_a_disk_as_it_grows(site: Site) -> None:
    """The mirror has no lease as a pool yet. Each node loses another disk, and the holder's daemon restarts."""
    _lose_a_disk_while_growing(site, 25)


@story(Setup("btrfs", ttl_s=12))
def _disk_of_a_growing_btrfs_returns(site: Site) -> None:
    """The same, but the holder's disk returns at once, under another name."""
    _lose_a_disk_while_growing(site, 0.1)


@story(_MD)
def _member_refused_by_a_rule(site: Site) -> None:
    """A rule shuts out a disk with the array's label, as a snapshot has it. The array must start without that."""
    sleep(READY_S)
    rule = f'[[rule]]\nid = "no"\non = ["write-open"]\nmatch.device = "{site.luns[_OLD].name}"\nverdict = "refuse"\n'
    (site.nodes[0].place / "policy.d/10-no.toml").write_text(f'{rule}mode = "enforce"\n')
    assert site.nodes[0].boot.verb("policy-reload")["ok"]
    assert Use(site, Step("mount", disk=_OLD)).worked()
    assert "rule no" in site.nodes[0].refusals[0]
    (site.nodes[0].place / "policy.d/10-no.toml").unlink()
    assert site.nodes[0].boot.verb("policy-reload")["ok"]


def _edit_rule(site: Site, old: str, new: str) -> None:
    for node in site.nodes:
        rules = node.place / "policy.d/50-san.toml"
        rules.write_text(rules.read_text().replace(old, new))
        assert node.boot.verb("policy-reload")["ok"]


@story(_MD)
def _retired_member_without_a_rule(site: Site) -> None:
    """The mirror has moved off a LUN, which keeps its old label and is in no rule any more."""
    _outdate(site)
    sleep(2 * READY_S)  # the default refuses that LUN only once each node has read that the other one sees it
    _edit_rule(site, "wwn-*", site.luns[_GOOD].name)
    assert Use(site, Step("mount", twist="whole")).worked()
    assert "no rule matches" in site.nodes[0].refusals[0]
    _edit_rule(site, site.luns[_GOOD].name, site.luns[_OLD].name)
    assert not Use(site, Step("mount", twist="whole")).worked(), "now the good member is the one without a rule"
    _edit_rule(site, site.luns[_OLD].name, "wwn-*")
