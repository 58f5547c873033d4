# SPDX-License-Identifier: GPL-2.0-or-later
"""An administrator's acts under a mounted disk. None of them may cost the node its disk, or break a promise.

Each edit is followed by a restart of one program or both, or by a reload. An edit of a name is undone when the node's
last lease goes, because the judges know a node by its name. The others outlast the mount.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable, Iterator

from tools.simulation.conditions import Fault
from tools.simulation.judges.messages import EDITED, OTHER_CLUSTER, UNATTACHED
from tools.simulation.machine import full_filesystems
from tools.simulation.machine.node import Boot, Node
from tools.simulation.machine.uses import Use
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.site import Site
from tools.simulation.steps import Step

# Each replaces the first text in the settings by the second.
OF_TERMS = {
    "host-name": ("node.name =", "# node.name ="),
    "name": ('node.name = "', 'node.name = "new-'),
    "cluster": ('cluster = "sim"', 'cluster = "smi"'),
}
OF_CUT = {
    "no-cut": ('cut = "3s"', ""),
    "shorter-cut": ('cut = "3s"', 'cut = "1s"'),
    "pauses": ('hypervisor_pauses = "no"', 'hypervisor_pauses = "yes"'),
}
SAFE = {  # enforcer.toml(5) lets disks stay in use for these
    "endpoints": ('"http://a.invalid:2379", ', '"http://d.invalid:2379", '),
    "renew": ('renew = "', 'renew = "1s" # '),
    "findings": ("[paths]", 'findings.accept = ["alone"]\n[paths]'),
    "keeper": ("[paths]", 'keeper.progress_timeout = "20s"\n[paths]'),
    "daemon": ('"no-such-group"', '"no-other-group"'),
    "lvm": ("[paths]", 'lvm.whole_groups = ["another"]\n[paths]'),
    "disks": ("[paths]", 'disks.spare = "fs-uuid:3f0c8a52-6a3e-4c1b-9d54-0e6f1f7a2b90"\n[paths]'),
    "policy-dirs": ('policy.d"]', 'policy.d/50-san.toml"]'),
}
_EDITS = OF_TERMS | OF_CUT | SAFE
_AFTERWARDS = (("kill-keeper",), ("kill-keeper",), ("restart",), ("kill-keeper", "restart"), ("reload",))
_GRANT_S = 5.0
_OUTLASTS_S = 8.0
_EDITING = "editing"
_CUT_EDITED = "cut-edited"


def edit(site: Site, step: Step, do: Callable[[Step], None]) -> None:
    """Mount the step's disk, and make the edit that its twist names. ``do`` plays another step."""
    node = site.nodes[step.node]
    boot = node.boot
    use = Use(site, step._replace(what="mount", twist="", for_s=step.for_s + 1))
    until(lambda: use.ready or use.thread.ended, _GRANT_S, every_s=0.05)
    if not use.ready or not _holds(site, boot) or node.conditions.had((_EDITING,), 0):
        return
    with edited(node, step.twist):
        for what in world.dice(str(step)).choice(_AFTERWARDS):
            world.thread.process.spawn(do, Step(what, step.node))
        site.counts["edits"] += 1
        if step.twist in OF_TERMS:
            until(lambda: not _holds(site, boot), step.for_s, every_s=0.05)
        else:
            sleep(step.for_s + _OUTLASTS_S)


@contextlib.contextmanager
def edited(node: Node, name: str) -> Iterator[None]:
    """Make an edit, and undo it afterwards, or when the power goes."""
    boot = node.boot
    file, before = node.place / "enforcer.toml", node.settings
    text = file.read_text()
    world.say("plan", f"{node.name}: an edit of {name}")
    # A program that has started under the edit keeps it, so the undone edit is pending in its turn.
    for cause in (EDITED, *[_CUT_EDITED] * (name in OF_CUT)):
        boot.at_end.enter_context(node.conditions.under(Fault(cause, hits=1)))
    with contextlib.ExitStack() as undo:
        boot.at_end.callback(undo.close)
        for cause in (_EDITING, *[OTHER_CLUSTER] * (name == "cluster")):
            undo.enter_context(node.conditions.under(Fault(cause, hits=1)))
        undo.callback(file.write_text, text)
        undo.callback(setattr, node, "settings", before)
        undo.callback(setattr, boot.host, "name", node.name)
        file.write_text(text.replace(*_EDITS[name], 1))
        boot.host.name += ".example.com" * (name == "host-name")
        boot.read_settings()
        yield


def restart_both(node: Node, dice: random.Random) -> None:
    """Start keeper and daemon anew, in either order."""
    for program in dice.sample(("keeper", "daemon"), 2):
        with node.conditions.under(Fault(f"kill-{program}", hits=1)):
            node.boot.kill(program, 0.1)
            sleep(dice.choice((0, 1)))


def restore_cuts(site: Site) -> bool:
    """Restart the programs that may still run with an edit of the cut. False if there are none."""
    nodes = [node for node in site.nodes if node.conditions.had((_CUT_EDITED,), 0)]
    for node in nodes:
        restart_both(node, world.dice(node.name))
    return bool(nodes)


def attach_late(site: Site, step: Step) -> None:
    """Let a node begin without a LUN. It gets that later, and mounts it at once."""
    boot = site.nodes[step.node].boot
    block = boot.kernel.block
    disk = block.disks()[step.disk]
    block.remove(disk)
    with boot.node.conditions.under(Fault(UNATTACHED, hits=1)):
        sleep(step.for_s)
    if boot.host.on:
        world.say(boot.id, f"{block.restore(disk).name} is attached")
        Use(site, Step("mount", step.node, 2, disk=step.disk))


def fill(site: Site, step: Step) -> None:
    """Let a filesystem of the node be full for the time of the step."""
    with filled(site.nodes[step.node], step.what, step.twist):
        sleep(step.for_s)
    site.counts["faults"] += 1


@contextlib.contextmanager
def filled(node: Node, name: str, how: str = "") -> Iterator[None]:
    """Fill the filesystem that a fault names. A reboot empties only /run."""
    world.say("plan", f"{node.name}: {name} {how}")
    with contextlib.ExitStack() as undo:
        if name == full_filesystems.RUN:
            node.boot.at_end.callback(undo.close)
        undo.callback(world.say, "plan", f"{node.name}: no more {name}")
        undo.enter_context(node.conditions.under(Fault(name, hits=1)))
        undo.enter_context(full_filesystems.full(node.place / full_filesystems.FAULTS[name], how.split()))
        yield


def _holds(site: Site, boot: Boot) -> bool:
    return boot.host.on and any(lease["boot_id"] == boot.id for lease in site.etcd.records("res/wwn").values())
