# SPDX-License-Identifier: GPL-2.0-or-later
"""An administrator's acts under a mounted disk. None of them may cost the node its disk, or break a promise.

Each edit is followed by a restart of one program or both, or by a reload. It is undone when the node's last lease goes.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from tools.simulation.conditions import Fault
from tools.simulation.messages import EDITED, OTHER_CLUSTER, UNATTACHED
from tools.simulation.node import Boot
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.site import Site
from tools.simulation.steps import Step
from tools.simulation.uses import Use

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
_EDITING = "editing"


def edit(site: Site, step: Step, do: Callable[[Step], None]) -> None:
    """Mount the step's disk, and make the edit that its twist names. ``do`` plays another step."""
    node = site.nodes[step.node]
    boot = node.boot
    use = Use(site, step._replace(what="mount", twist="", for_s=step.for_s + 1))
    until(lambda: use.ready or use.thread.ended, _GRANT_S, every_s=0.05)
    if not use.ready or not _holds(site, boot) or node.conditions.had((_EDITING,), 0):
        return
    file, before = node.place / "enforcer.toml", node.settings
    text = file.read_text()
    world.say("plan", f"{node.name}: an edit of {step.twist}")
    # A program that has started under the edit keeps it, so the undone edit is pending in its turn.
    boot.at_end.enter_context(node.conditions.under(Fault(EDITED, hits=1)))
    with contextlib.ExitStack() as undo:
        boot.at_end.callback(undo.close)
        for cause in (_EDITING, *[OTHER_CLUSTER] * (step.twist == "cluster")):
            undo.enter_context(node.conditions.under(Fault(cause, hits=1)))
        undo.callback(file.write_text, text)
        undo.callback(setattr, node, "settings", before)
        undo.callback(setattr, boot.host, "name", node.name)
        file.write_text(text.replace(*_EDITS[step.twist], 1))
        boot.host.name += ".example.com" * (step.twist == "host-name")
        boot.read_settings()
        for what in world.dice(str(step)).choice(_AFTERWARDS):
            world.thread.process.spawn(do, Step(what, step.node))
        site.counts["edits"] += 1
        until(lambda: not _holds(site, boot), step.for_s, every_s=0.05)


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


def _holds(site: Site, boot: Boot) -> bool:
    return boot.host.on and any(lease["boot_id"] == boot.id for lease in site.etcd.records("res/wwn").values())
