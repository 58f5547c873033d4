# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the layers that the hold must leave alone.

Something needs them, and only udev can start them in time.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping
from typing import NamedTuple

from enforcer.boot.fstab import note
from enforcer.boot.fstab.boot import NextBoot
from enforcer.boot.fstab.check import SiteSettings, manual_remedy
from enforcer.boot.fstab.layers import MD, VOLUME, HeldLayer, LayersByDevice
from enforcer.boot.fstab.tables import OPTION
from enforcer.boot.hold.exposure import CODE
from enforcer.model.findings import Finding, finding


class UnheldDevice(NamedTuple):
    """A device, the layers below it, and why they stay unheld."""

    disk: str
    layers: tuple[HeldLayer, ...]
    reason: str
    remedy: str

    def findings(self) -> Iterator[Finding]:
        for layer in (layer for layer in self.layers if not layer.is_plain):
            name = layer.name.partition("/")[0] if layer.kind == VOLUME else layer.name.rpartition("/")[2]
            message = f"{self.reason}, so at the next boot udev may start the {layer}"
            yield finding(CODE, name, f"{message}, and write to it while another node does", self.remedy)


def needed_by_lines(
    boot: NextBoot, site: SiteSettings, held: LayersByDevice, disks: Mapping[str, str], waits: Callable[[str], bool]
) -> list[UnheldDevice]:
    """Find the layers below lines that cannot wait for a lease.

    ``disks`` are those of the note. ``waits(path)`` is true if systemd would see that device only once the gate is in
    force.
    """
    waiting, first = {*boot.gated}, {line.target: line for line in reversed(boot.lines)}
    found = []
    for line in boot.lines:
        is_used = line.fstype == "swap" or (line.target.startswith("/") and first[line.target] == line)
        if is_used and line not in waiting and disks.get(line.disk) != note.MANAGED and boot.starts_automatically(line):
            layers = held.get(line.disk, ())
            if any(not layer.is_plain for layer in layers) or (line in boot.vital and waits(line.disk)):
                place = boot.place(line)
                remedy = manual_remedy(boot, line, site) or f"add the option {OPTION} to {place}"
                found.append(UnheldDevice(line.disk, layers, f"{place} cannot wait for a lease", remedy))
    return found


def needed_by_resources(
    used: Mapping[str, str], held: LayersByDevice, groups: Container[str], *, arrays: bool
) -> list[UnheldDevice]:
    """Find the layers that a resource of Pacemaker uses, and none starts. ``used``: the resource for each device.

    ``groups``: those that resources activate. ``arrays``: one assembles an array, whose members the CIB does not name.
    """

    def is_started(layer: HeldLayer) -> bool:
        return layer.name.partition("/")[0] in groups if layer.kind == VOLUME else layer.kind == MD and arrays

    remedy = "add a resource that starts it, such as LVM-activate or mdraid"
    return [
        UnheldDevice(disk, layers, f"no resource starts what the resource {resource} uses", remedy)
        for disk, resource in used.items()
        if (layers := tuple(x for x in held.get(disk, ()) if not (x.is_plain or is_started(x))))
    ]
