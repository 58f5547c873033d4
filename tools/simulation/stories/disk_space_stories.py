# SPDX-License-Identifier: GPL-2.0-or-later
"""Stories of filesystems that are full: /run, the state directory and the log."""

from __future__ import annotations

from tools.simulation.episodes.acts import filled
from tools.simulation.judges.quiet import QUIET_S, Attempt, nothing_stays, settle, until_joined
from tools.simulation.machine.full_filesystems import LOG, RUN, STATE
from tools.simulation.machine.node import Node
from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S, play
from tools.simulation.scheduler import sleep
from tools.simulation.site import Site
from tools.simulation.steps import Step
from tools.simulation.storage import Setup
from tools.simulation.stories.story import story

_CUT = Setup(takeover="cut", ttl_s=12)


def _hold(site: Site, node: int = 0, disk: int = 0) -> Use:
    return Attempt(site, Step("mount", node, for_s=1000, disk=disk)).must_work("stuck")


def _guarantees(site: Site) -> list[str]:
    return [lease["guarantee"] for _, lease in sorted(site.etcd.records("res/wwn").items())]


def _codes(node: Node) -> set[str]:
    return {each["code"] for each in node.boot.verb("status")["data"]["findings"]}


def _crash(site: Site) -> None:
    """Reset the first node, and wait until it is back."""
    play(site, [Step("power", for_s=0)])
    sleep(site.setup.ttl_s + READY_S)
    until_joined(site)


@story(_CUT)
def _full_run_keeps_the_cut(site: Site) -> None:
    """The reserve lets a node with a full /run start its programs anew, promise a cut, and release its leases."""
    settle(site)
    first = _hold(site)
    with filled(site.nodes[0], RUN, "inodes greedy"):
        play(site, [Step("kill-keeper"), Step("restart")])
        sleep(QUIET_S)
        second = _hold(site, disk=1)
        assert _guarantees(site) == ["cut", "cut"]
        assert "run-full" in _codes(site.nodes[0])
        first.end()
        second.end()
        for disk in (0, 1):
            Attempt(site, Step("mount", 1, disk=disk)).must_work("stuck", 2).worked()
    assert "run-full" not in _codes(site.nodes[0])


@story(_CUT)
def _full_run_without_a_reserve(site: Site) -> None:
    """No promise can be written. A new lease has none, both leases are released, and the next one has its cut."""
    settle(site)
    first = _hold(site)
    with filled(site.nodes[0], RUN, "spent greedy"):
        second = _hold(site, disk=1)
        assert _guarantees(site) == ["cut", "none"]
        first.end()
        second.end()
        for disk in (0, 1):
            Attempt(site, Step("mount", 1, disk=disk)).must_work("stuck", 2).worked()
    nothing_stays(site, "res")
    again = _hold(site)
    assert _guarantees(site) == ["cut"]
    again.end()


@story(_CUT)
def _run_fills_during_a_grant(site: Site) -> None:
    """The lease promises a cut that the revoker cannot be told of. The mount fails, and keeps no lease."""
    settle(site)
    other = _hold(site, disk=1)
    use = Use(site, Step("mount"))
    assert site.nodes[0].conditions.wait_for("grant", 1)
    with filled(site.nodes[0], RUN, "spent"):
        assert not use.worked()
        other.end()
        for disk in (0, 1):
            Attempt(site, Step("mount", 1, disk=disk)).must_work("stuck", 2).worked()


@story(_CUT)
def _run_fills_during_a_grant_for_two(site: Site) -> None:
    """The second caller finds the lease here, without its promise. It gets no permit that would keep the lease."""
    settle(site)
    other = _hold(site, disk=1)
    uses = [Use(site, Step("open")) for _ in range(2)]
    assert site.nodes[0].conditions.wait_for("grant", 1)
    with filled(site.nodes[0], RUN, "spent"):
        assert not any(use.worked() for use in uses)
        other.end()
        for disk in (1, 0):
            Attempt(site, Step("mount", 1, disk=disk)).must_work("stuck", 2).worked()


@story(_CUT)
def _cut_with_a_full_run(site: Site) -> None:
    """The revoker cannot note what it has deleted. The disk comes back when there is room."""
    settle(site)
    use = _hold(site)
    with filled(site.nodes[0], RUN, "spent greedy"):
        play(site, [Step("away", for_s=site.setup.ttl_s + 3)])
        use.end()


@story(Setup(ttl_s=12))
def _crash_after_a_boot_with_a_full_var(site: Site) -> None:
    """The boot is written down when there is room again, so the next boot proves that it is over."""
    settle(site)
    with filled(site.nodes[0], STATE, "spent"), filled(site.nodes[0], LOG):
        _crash(site)
        _hold(site)
        assert "audit-log-loses" in _codes(site.nodes[0])
    sleep(2)
    assert "audit-log-loses" not in _codes(site.nodes[0])
    _crash(site)
    _hold(site, node=1).end()


@story(Setup(ttl_s=12))
def _crash_while_var_is_full(site: Site) -> None:
    """The reserve has room for the boot."""
    settle(site)
    with filled(site.nodes[0], STATE, "greedy"):
        _crash(site)
        _hold(site)
        _crash(site)
        _hold(site, node=1).end()
