# SPDX-License-Identifier: GPL-2.0-or-later
"""Users of the disks that never ask the gate: a machine outside the cluster, and a program that only reads."""

from __future__ import annotations

from tools.simulation.machine.block import File
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.site import Site
from tools.simulation.steps import Step
from tools.simulation.storage import STRANGER


def mount_elsewhere(site: Site, step: Step) -> None:
    """Let a machine without the product mount an ext4 with MMP, as soon as no node writes to that LUN."""
    end_s = world.now + step.for_s
    device = site.nodes[step.node].boot.kernel.block.target(site.luns, step.disk)
    if device is None or (lun := device.lun) is None:
        return

    def is_unwritten() -> bool:
        files = (file for kernel in site.judges.kernels for file in kernel.block.files)
        return not (lun.marks or any(file.writes and file.device.lun is lun for file in files))

    if not until(is_unwritten, step.for_s / 2) or device.has_strayed():
        return
    world.say(STRANGER, f"mounts {lun.name} at sector {device.start}")
    site.counts["strangers"] += 1
    with lun.marked(device.start, STRANGER):
        sleep(end_s - world.now)
    world.say(STRANGER, "unmounts")


def read(site: Site, step: Step) -> None:
    """Keep a device open for reading, as a monitor does. The kernel can then not show it as closed."""
    boot = site.nodes[step.node].boot
    block = boot.kernel.block
    if device := block.target(site.luns, step.disk):
        world.say(boot.id, f"a reader opens {device.name}")
        site.counts["readers"] += 1
        block.files.append(file := File(device, reads=True))
        sleep(step.for_s)
        block.files.remove(file)
        world.say(boot.id, f"a reader closes {device.name}")
