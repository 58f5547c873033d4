# SPDX-License-Identifier: GPL-2.0-or-later
"""The judge for yes: in a quiet moment, a use must work at the first try, or after the remedy of its refusal."""

from __future__ import annotations

import json
import re
from typing import NoReturn

from tools.simulation.machine.uses import Use
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.site import Site
from tools.simulation.steps import Step

QUIET_S = 5.0
CALM_S = 90.0
AT_ONCE_S = 1.0  # a quiet cluster answers within this time
_RECORDS = ("res", "conflict", "roster", "mount")
_LONGEST_CALL_S = 30.0  # a request's deadline, and the grace for a slow etcd
_AGENT_S = 8.0  # a fence agent has ended by then


def settle(site: Site) -> None:
    """Wait for the end of all uses. Then every lease, key and record must go, and each node must have a session."""
    for node in (node for node in site.nodes if node.boot.host.on):
        # until() is done with the function before the loop takes the next node.
        until(lambda: not node.boot.host.on or all(x.ended for x in node.boot.users.threads), 10_000)  # noqa: B023
    until(lambda: not site.network.on_the_way, CALM_S)
    if not until(lambda: not site.network.has_waiters(), _LONGEST_CALL_S):
        fail("stuck", f"a node still waits for a lost answer, {_LONGEST_CALL_S:g} s after the last fault")
    if not until(lambda: _revive(site), CALM_S):
        fail("no-session", f"{CALM_S:g} s after the last fault, only {list(site.etcd.records('node/'))} have a session")
    _confirm_unrecorded_boots(site)
    nothing_stays(site, *_RECORDS)
    site.judges.end_ousting()
    for boot in (node.boot for node in site.nodes if site.setup.stack == "partitions" and node.boot.host.on):
        block = boot.kernel.block
        if [(x.start, x.size) for x in block.devices.values() if x.part] != site.luns[0].partitions:
            boot.users.spawn(block.reread, block.disks()[0])  # partx --update, which a refusal would ask for
    sleep(QUIET_S)
    if not _revive(site):  # a fence agent was still at work
        settle(site)
    until_joined(site)
    _until_shared(site)


def _confirm_unrecorded_boots(site: Site) -> None:
    """Confirm the boots that have crashed before a full disk let them be written down. No later boot can prove that."""
    holders = {(key.rpartition("/")[2], lease["boot_id"]) for key, lease in site.etcd.records("res/").items()}
    for node in site.nodes:
        file = node.place / "state/boots.json"
        for boot_id in sorted(site.judges.unrecorded - {node.boot.id}):
            if (node.name, boot_id) in holders and not (file.exists() and f'"{boot_id}"' in file.read_text()):
                node.boot.verb("fence-confirm", node=node.name, boot_id=boot_id)


def _until_shared(site: Site) -> None:
    """Wait for the end of each claim. Every node lists the site's LUNs by now."""

    def claiming() -> list[str]:
        return [x.boot_id for x in site.judges.kernels if any(site.judges.has_claimed(x, lun) for lun in site.luns)]

    if not until(lambda: not claiming(), CALM_S):
        fail("stuck", f"{claiming()} still claim a LUN that other nodes list")


def until_joined(site: Site) -> None:
    """Wait while a daemon says that it joins the cluster. That takes a ``ttl`` at most, and its callers would wait."""

    def joining() -> list[str]:
        boots = (node.boot for node in site.nodes if node.boot.host.on)
        found = {boot.id: boot.verb("status").get("data", {}).get("findings", ()) for boot in boots}
        return [boot for boot, findings in found.items() if any(each["code"] == "joining" for each in findings)]

    if not until(lambda: not joining(), site.setup.ttl_s + QUIET_S, every_s=2):
        fail("stuck", f"{joining()} have not joined the cluster")


def _revive(site: Site) -> bool:
    """Switch the nodes on, and reboot those that were taken over, as they ask. True if all have a session."""
    for node in site.nodes:
        if f"{node.name}/{node.boot.id}" in site.etcd.records("fenced/"):
            node.power_off()
        node.power_on()
    return all(site.etcd.session_end_s(node.boot.id) for node in site.nodes)


def nothing_stays(site: Site, *kinds: str) -> None:
    if not until(lambda: not site.judges.left_over(*kinds), CALM_S):
        left = site.judges.left_over(*kinds)
        fail(f"left-{left[0].partition('/')[0]}", f"{CALM_S:g} s after the last use and fault: {left}")


def fail(judge: str, text: str) -> NoReturn:
    """Complain, which ends the run."""
    world.wrong(judge, text)
    while True:
        sleep(None)


class Attempt:
    """One try of a use. It returns when the use has begun or failed."""

    def __init__(self, site: Site, step: Step) -> None:
        self._site = site
        self._step = step
        self._node = site.nodes[step.node]
        self._before = len(self._refusals())
        began_s = world.now
        self.use = Use(site, step)
        until(lambda: self.use.ready or self.use.thread.ended or not self._node.boot.host.on, CALM_S, every_s=0.05)
        self._took_s = world.now - began_s
        self.worked = self.use.ready and not self.use.error and not self.use.left_out

    def must_work(self, judge: str, within_s: float = AT_ONCE_S) -> Use:
        """Complain unless it has begun in time."""
        what = f"{self._node.name}: {self._step.what} of disk {self._step.disk}"
        if not self.worked:
            fail(judge, f"{what} has failed with errno {self.use.error}: {self._refusal('reason')}")
        if self._took_s > within_s:
            fail(judge, f"{what} has taken {self._took_s:.1f} s, and not {within_s:g} s")
        return self.use

    @property
    def remedy(self) -> str:
        return self._refusal("remedy")

    def after_remedy(self) -> Attempt:
        """Do what its refusal says, and try again."""
        remedy = self.remedy
        self.use.end()
        world.say("plan", f"{self._node.name} follows the remedy: {remedy}")
        if not _follow(self._site, self._step, remedy):
            fail("bad-remedy", f"{self._node.name}: {remedy!r} cannot be done, for: {self._refusal('reason')}")
        self._site.counts["remedies"] += 1
        return Attempt(self._site, self._step)

    def _refusal(self, field: str) -> str:
        """Read a field of its first refusal that has it. mdadm may be refused a dead disk too."""
        until(lambda: self._refusals()[self._before :], 1)
        return next((str(each[field]) for each in self._refusals()[self._before :] if each[field]), "")

    def _refusals(self) -> list[dict[str, object]]:
        log = self._node.place / "log/audit.jsonl"
        records = (
            json.loads(line) for line in (log.read_text() if log.exists() else "").splitlines() if "refuse" in line
        )
        return [record for record in records if record.get("effect") == "refuse"]


def _follow(site: Site, step: Step, remedy: str) -> bool:
    """Do as an administrator would. False if the remedy names nothing to do, or its command fails."""
    boot = site.nodes[step.node].boot
    nodes = {node.name: node for node in site.nodes}
    if remedy.startswith("try again when"):
        sleep(_AGENT_S)
        return True
    if "exec 9<>" in remedy:
        return Use(site, Step("open", step.node, disk=step.disk)).worked()
    if run := re.match(r"enforcer fence run ([\w-]+)( --was-off)?", remedy):
        if run[2]:  # its user answers for that
            nodes[run[1]].power_off()
        answer = boot.verb("fence-run", node=run[1], was_off=bool(run[2]))
        was_off = f"enforcer fence run {run[1]} --was-off"
        return bool(answer.get("ok")) or (not run[2] and was_off in str(answer) and _follow(site, step, was_off))
    confirms = re.findall(r"enforcer fence confirm ([\w-]+) --boot-id ([\w.-]+\w)", remedy)
    for name, boot_id in confirms:
        if nodes[name].boot.id == boot_id:
            nodes[name].power_off()
    return bool(confirms) and all(boot.verb("fence-confirm", node=x, boot_id=y).get("ok") for x, y in confirms)
