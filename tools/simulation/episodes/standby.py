# SPDX-License-Identifier: GPL-2.0-or-later
"""The episode of a standby that is not ready. Its holder must say so before a failover is refused, and only then."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable, Iterator
from functools import partial

from tools.simulation.conditions import Fault
from tools.simulation.episodes import acts
from tools.simulation.judges import messages
from tools.simulation.judges.quiet import QUIET_S, Attempt, fail, settle, until_joined
from tools.simulation.scheduler import sleep, world
from tools.simulation.site import Site
from tools.simulation.steps import Step

NEWS_S = 35.0  # for two checks, and for the rounds that carry their result to the holder
_LONG_S = 1000.0
_TAKEOVER_S = 5.6  # after the ttl
_REFUSING = '[[rule]]\nid = "keep-off"\non = ["mount"]\nverdict = "refuse"\nmode = "enforce"\nmatch = {{ {} }}\n'

Mistake = Callable[[Site, random.Random], contextlib.AbstractContextManager[None]]


def warns_of_standby(site: Site) -> bool:
    """Tell whether the status of node-0 has a finding that names a LUN, node-1 and a remedy."""
    found = site.nodes[0].boot.verb("status").get("data", {}).get("findings", ())
    return any(
        (
            (each["code"], each["severity"], each["subject"]) == ("standby-not-ready", "warning", "node-1")
            or (each["code"] == "reservation-missing" and "node-1 sees it and reserves nothing" in each["message"])
        )
        and any(lun.name in each["message"] for lun in site.luns)
        and each["remedy"]
        for each in found
    )


@contextlib.contextmanager
def _policy(name: str, text: str, site: Site, _dice: random.Random) -> Iterator[None]:
    node = site.nodes[1]
    file = node.place / "policy.d" / name
    before = file.read_text() if file.exists() else ""
    file.write_text(text)
    node.boot.verb("policy-reload")
    yield
    file.write_text(before)
    node.boot.verb("policy-reload")


@contextlib.contextmanager
def _without_takeover(number: int, site: Site, dice: random.Random) -> Iterator[None]:
    node = site.nodes[number]
    file = node.place / "enforcer.toml"
    before = file.read_text()
    for text in (before.replace('cut = "3s"', "").replace('reservation = ["wwn-*"]', ""), before):
        file.write_text(text)
        node.boot.read_settings()
        acts.restart_both(node, dice)
        sleep(QUIET_S)
        until_joined(site)
        if text != before:
            with node.conditions.under(Fault(messages.WITHOUT_TAKEOVER, hits=1)):
                yield


@contextlib.contextmanager
def _without_disks(site: Site, _dice: random.Random, *, only_last: bool) -> Iterator[None]:
    """Take all paths of the standby down, or delete its last member of the mirror."""
    boot = site.nodes[1].boot
    block = boot.kernel.block
    disks = block.disks()[-1:] if only_last else block.disks()
    with contextlib.ExitStack() as causes:
        for disk in disks:
            for name in ("disk-gone" if only_last else "disk-down", f"{disk.name} down"):
                causes.enter_context(boot.node.conditions.under(Fault(name, hits=1)))
            if only_last:
                block.remove(disk)
            else:
                block.set_down(disk, True)
        yield
        for disk in disks:
            block.revive(disk)
        boot.multipathd.paths_changed()


MISTAKES: dict[str, Mistake] = {
    "refusing-rule": partial(_policy, "10-keep-off.toml", _REFUSING.format('device = "wwn-*"')),
    "no-rule": partial(_policy, "50-san.toml", '[defaults]\nmulti_attached = "refuse"\n'),
    "dead-paths": partial(_without_disks, only_last=False),
    "lost-member": partial(_without_disks, only_last=True),
    "holder-without-takeover": partial(_without_takeover, 0),
    "standby-without-takeover": partial(_without_takeover, 1),
    "rule-for-a-caller": partial(
        _policy, "10-keep-off.toml", _REFUSING.format('device = "wwn-*", subject = { comm = "backup" }')
    ),
    "rule-for-a-type": partial(_policy, "10-keep-off.toml", _REFUSING.format('device = "wwn-*", fstype = "vfat"')),
}


def unready_standby(site: Site, dice: random.Random, mistake: str = "") -> None:
    """node-0 holds a disk, and node-1 needs it after a mistake that may or may not prevent that."""
    setup = site.setup
    fits = {
        "lost-member": setup.stack == "md",
        "holder-without-takeover": setup.takeover == "cut",  # the judge ``unreserved`` would go by the site's setup
        "standby-without-takeover": setup.takeover != "none",
    }
    mistake = mistake or dice.choice([each for each in MISTAKES if fits.get(each, True)])
    world.say("plan", f"the mistake is {mistake}")
    with MISTAKES[mistake](site, dice):
        sleep(QUIET_S)
        held = Attempt(site, Step("mount", 0, _LONG_S)).must_work("stuck", 2 * QUIET_S)
        sleep(NEWS_S)
        is_named = warns_of_standby(site)
        if setup.takeover == "none":
            held.end()
        else:
            site.nodes[0].power_off()
            sleep(setup.ttl_s + _TAKEOVER_S)
        attempt = Attempt(site, Step("mount", 1, 1))
        attempt.use.thread.join()
        if not attempt.worked and not is_named:
            fail("unannounced", f"the failover to node-1 is refused after {mistake}, and no finding has said so")
        if attempt.worked and is_named and mistake != "lost-member":  # the mirror has started degraded
            fail("false-finding", f"node-0 has called node-1 not ready after {mistake}, and the failover works")
        site.nodes[0].power_on()
        settle(site)
    settle(site)
    held = Attempt(site, Step("mount", 0, _LONG_S)).must_work("stuck", 2 * QUIET_S)
    sleep(NEWS_S)
    if warns_of_standby(site):
        fail("false-finding", f"node-0 still calls node-1 not ready, although {mistake} is mended")
    held.end()
