# SPDX-License-Identifier: GPL-2.0-or-later
"""Stories in which the nodes' settings and policies drift apart, and ``enforcer status`` must tell the truth.

The judge goes by the kernels' guard tables. It asks each daemon as the command does, and uses no rule of the product.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from enforcer.cli.views import headline
from enforcer.daemon.offline import detached
from tools.simulation.judges.messages import EDITED, OTHER_CLUSTER
from tools.simulation.loop import VirtualLoop
from tools.simulation.machine.block import Device
from tools.simulation.machine.node import Boot, Node
from tools.simulation.play import READY_S
from tools.simulation.scheduler import Process, sleep, world
from tools.simulation.site import Site
from tools.simulation.storage import Setup
from tools.simulation.stories.story import story

_ROUNDS = 12
_BOOT_S = 4  # no machine boots faster. Its session ends a ttl after the power went, and a round later the others know
_NEVER_S = 1e9
_ON = 'on = ["mount", "swap", "write-open", "dm-load", "loop"]'
_RULE = '[[rule]]\nid = "{0}"\n' + _ON + '\nmatch.device = "{1}"\nmode = "{2}"\n'
_ENFORCE = _RULE.format("san", "wwn-*", "enforce")
_PERMIT = '[defaults]\nmulti_attached = "permit"\n'


def _policies(site: Site) -> list[str]:
    first = site.luns[0].name
    part = f"{first}-part2" if site.setup.stack == "partitions" else site.luns[-1].name
    return [
        _ENFORCE,
        _RULE.format("renamed", "wwn-0x*", "enforce"),
        _RULE.format("san", "wwn-*", "audit"),
        _RULE.format("san", "wwn-*", "off"),
        '[defaults]\nmode = "audit"\n' + _ENFORCE,
        _RULE.format("one", part, "off") + _ENFORCE,
        _RULE.format("one", part, "audit") + _ENFORCE,
        _RULE.format("one", first, "off") + _ENFORCE,
        _RULE.format("one", "lv:*/*1", "off") + _ENFORCE,
        _PERMIT + _RULE.format("mistyped", f"{first[:-3]}bad", "enforce"),
        _PERMIT + _RULE.format("one", part, "enforce"),
        "",
    ]


class _Admin:
    """Makes the slips of a site on one node."""

    def __init__(self, site: Site, node: Node, dice: random.Random) -> None:
        self._node = node
        self._dice = dice
        self._policies = _policies(site)
        self._ttl_s = site.setup.ttl_s
        self._file = node.place / "enforcer.toml"
        self._right = self._file.read_text()

    def slip(self) -> None:
        edits = (self._edit_policy, self._edit_policy, self._edit_settings, self._mend)
        usual = (self.reload, self.reload, self.reload, self.restart, self.reboot, self._forget, self._only_record)
        ends = (
            self._detach,
            self._detach_between_sessions,
            self._boot_without,
            self._boot_only_keeper,
            self._switch_off,
        )
        edit: Callable[[], None] = self._dice.choice(edits)
        act: Callable[[], None] = self._dice.choice((*usual, *ends))
        world.say("plan", f"{self._node.name}: {edit.__name__}, {act.__name__}")
        edit()
        self._node.conditions.note(OTHER_CLUSTER)
        self._node.conditions.note(EDITED)
        if not self._node.boot.host.on:
            self.reboot()
        act()

    def set_right(self, policy: str) -> None:
        self._mend(policy)
        self.reboot()

    def _mend(self, policy: str = _ENFORCE) -> None:
        self._write_policy(policy)
        self._file.write_text(self._right)
        self._node.audit_only = False

    def _edit_policy(self) -> None:
        self._write_policy(self._dice.choice(self._policies))

    def _write_policy(self, policy: str) -> None:
        (self._node.place / "policy.d/50-san.toml").write_text(policy)

    def _edit_settings(self) -> None:
        """A longer ttl would need a longer wait, so it only gets shorter."""
        slips = (
            self._right.replace(f'ttl = "{self._ttl_s}s"', f'ttl = "{self._ttl_s - 2}s"'),
            self._right.replace('cluster = "sim"', self._dice.choice(('cluster = "smi"', ""))),
            self._right + '\n[findings]\naccept = ["peer-unguarded", "peer-silent", "peer-unknown"]\n',
        )
        self._file.write_text(self._dice.choice(slips))

    def reload(self) -> None:
        _ask(self._node.boot, "policy-reload")

    def _forget(self) -> None:
        """Leave the edit unapplied."""

    def restart(self) -> None:
        boot = self._node.boot
        boot.read_settings()
        for program in ("keeper", "daemon"):
            boot.kill(program, _NEVER_S)
            boot.start(program)
        sleep(READY_S)

    def _only_record(self) -> None:
        self._node.audit_only = True
        self.restart()

    def _detach(self) -> None:
        boot = self._node.boot
        boot.kill("daemon", _NEVER_S)
        boot.kernel.gate.enforces = False
        if "keeper" in boot.running:
            tell = detached.publish_gate_off(self._node.settings, boot.host.root)
            Process(f"{boot.id} detach", boot.host).spawn(lambda: VirtualLoop().run_until_complete(tell)).join()

    def _detach_between_sessions(self) -> None:
        boot = self._node.boot
        boot.kill("keeper", _NEVER_S)
        self._node.conditions.note("kill-keeper")
        self._detach()
        sleep(self._ttl_s + 2)
        boot.start("keeper")
        sleep(_BOOT_S)

    def _switch_off(self) -> None:
        if self._node.boot.host.on:
            self._node.power_off()
        sleep(_BOOT_S)

    def _boot_without(self) -> None:
        self._switch_off()
        self._node.boot = Boot(self._node)
        self._node.boot.read_settings()

    def _boot_only_keeper(self) -> None:
        """The daemon does not start, as with a mistake in its policy."""
        self._boot_without()
        self._node.boot.start("keeper")

    def reboot(self) -> None:
        self._boot_without()
        self._node.boot.install()
        sleep(READY_S)


def _ask(boot: Boot, verb: str) -> dict[str, Any]:
    told: dict[str, Any] = {}
    if boot.host.on and "daemon" in boot.running:
        boot.users.spawn(lambda: told.update(boot.verb(verb).get("data", {}))).join()
    return told


def _unasked(boot: Boot, device: Device) -> bool:
    gate = boot.kernel.gate
    return not gate.enforces or gate.needs_no_lease(device)


def _holes(site: Site, boot: Boot) -> list[tuple[str, str]]:
    """List each other node that can write unasked to a disk that this one guards, with the LUN."""
    return [
        (other.node.name, device.lun.name)
        for device in boot.kernel.block.devices.values()
        if device.lun and not _unasked(boot, device)
        for other in (node.boot for node in site.nodes if node.boot is not boot and node.boot.host.on)
        if _unasked(other, other.kernel.block.devices[device.dev])
    ]


def _judge(site: Site) -> None:
    statuses = {node.name: _ask(node.boot, "status") for node in site.nodes}
    for node in (node for node in site.nodes if statuses[node.name]):
        status = statuses[node.name]
        holes = _holes(site, node.boot)
        first = headline.node_headline(status)
        site.counts["holes"] += bool(holes)
        site.counts["protected"] += first.verdict == "Protected"
        if holes and first.verdict in ("Protected", "Protected, but"):
            world.wrong("false-protected", f"{node.name} says '{first}', but these can write unasked: {holes}")
        if holes and headline.cluster_headline(_ask(node.boot, "cluster-status")).verdict.startswith("Protected"):
            world.wrong("false-protected", f"{node.name} calls its cluster protected, in spite of {holes}")
        for other, lun in holes:
            if not _names(status, other, lun) or (statuses[other] and not _names(statuses[other], other, lun)):
                world.wrong("unnamed", f"{other} can write unasked to {lun} of {node.name}, and one does not say so")
        blamed = {each["subject"] for each in status["findings"] if each["code"] == "peer-unguarded"}
        if falsely := {name for name in blamed - {other for other, _ in holes} if statuses[name]}:
            world.wrong("false-finding", f"{node.name} blames {falsely}")


def _names(status: dict[str, Any], node: str, lun: str) -> bool:
    return any(x["subject"] == node and lun in "".join(x.get("disks", ())) for x in status["findings"])


def _judge_healthy(site: Site) -> None:
    sleep(site.setup.ttl_s)
    for node in site.nodes:
        status = _ask(node.boot, "status")
        cluster = _ask(node.boot, "cluster-status")
        verdicts = {headline.node_headline(status).verdict, headline.cluster_headline(cluster).verdict}
        if status["findings"] or cluster["findings"] or verdicts != {"Protected"}:
            found = status["findings"] or cluster["findings"]
            world.wrong("false-finding", f"{node.name} of a healthy cluster says {verdicts}: {found}")


def _drift(site: Site) -> None:
    dice = world.dice("drift")
    admins = [_Admin(site, node, dice) for node in site.nodes]
    sleep(READY_S)
    for _ in range(_ROUNDS):
        for admin in dice.sample(admins, dice.randint(1, 2)):
            admin.slip()
        sleep(site.setup.ttl_s)
        _judge(site)
        if dice.random() < 0.3:
            for admin in admins:
                admin.set_right(_ENFORCE)
            _judge_healthy(site)
    assert site.counts["holes"], "no slip has let a node write unasked"
    for admin in admins:
        admin.set_right(_ENFORCE)


@story(Setup(nodes=3, ttl_s=12))
def _drift_of_disks(site: Site) -> None:
    _drift(site)


@story(Setup(stack="partitions", ttl_s=12))
def _drift_of_partitions(site: Site) -> None:
    _drift(site)


@story(Setup(stack="volumes", ttl_s=12))
def _drift_of_volumes(site: Site) -> None:
    _drift(site)


@story(Setup(nodes=3, ttl_s=12, takeover="cut"))
def _rolling_restart(site: Site) -> None:
    """A healthy cluster has no finding, also with a disk that is off on all nodes, and after restarts and reboots."""
    admins = [_Admin(site, node, world.dice("drift")) for node in site.nodes]
    sleep(READY_S)
    _judge_healthy(site)
    for admin in admins:
        admin.restart()
    _judge_healthy(site)
    for admin in admins:
        admin.set_right(_RULE.format("sbd", site.luns[1].name, "off") + _ENFORCE)
    _judge_healthy(site)
    for admin in admins:
        admin.set_right(_ENFORCE)
