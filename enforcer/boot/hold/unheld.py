# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds what the hold must leave alone, because something needs it and nothing but udev can start it in time."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping
from typing import NamedTuple

from enforcer.boot.fstab import note
from enforcer.boot.fstab.boot import Boot
from enforcer.boot.fstab.check import Site, by_hand
from enforcer.boot.fstab.layers import MD, VOLUME, ByDevice, Layer
from enforcer.boot.fstab.tables import OPTION
from enforcer.boot.hold.exposure import CODE
from enforcer.model.findings import Finding, finding


class Unheld(NamedTuple):
    """A device, the layers below it, and why they stay unheld."""

    disk: str
    layers: tuple[Layer, ...]
    why: str
    remedy: str

    def findings(self) -> Iterator[Finding]:
        for layer in (layer for layer in self.layers if not layer.is_plain):
            name = layer.name.partition("/")[0] if layer.kind == VOLUME else layer.name.rpartition("/")[2]
            said = f"{self.why}, so at the next boot udev may start the {layer}"
            yield finding(CODE, name, f"{said}, and write to it while another node does", self.remedy)


def of_lines(
    boot: Boot, site: Site, held: ByDevice, disks: Mapping[str, str], waits: Callable[[str], bool]
) -> list[Unheld]:
    """``disks``: those of the note. ``waits(path)``: systemd would see that device only once the gate is in force."""
    waiting, first = {*boot.moved}, {line.target: line for line in reversed(boot.lines)}
    found = []
    for line in boot.lines:
        is_used = line.fstype == "swap" or (line.target.startswith("/") and first[line.target] == line)
        if is_used and line not in waiting and disks.get(line.disk) != note.MANAGED and boot.uses_unasked(line):
            layers = held.get(line.disk, ())
            if any(not layer.is_plain for layer in layers) or (line in boot.vital and waits(line.disk)):
                place = boot.place(line)
                remedy = by_hand(boot, line, site) or f"add the option {OPTION} to {place}"
                found.append(Unheld(line.disk, layers, f"{place} cannot wait for a lease", remedy))
    return found


def of_resources(used: Mapping[str, str], held: ByDevice, groups: Container[str], *, arrays: bool) -> list[Unheld]:
    """Find the layers that a resource of Pacemaker uses, and none starts. ``used``: the resource for each device.

    ``groups``: those that resources activate. ``arrays``: one assembles an array, whose members the CIB does not name.
    """

    def is_started(layer: Layer) -> bool:
        return layer.name.partition("/")[0] in groups if layer.kind == VOLUME else layer.kind == MD and arrays

    remedy = "add a resource that starts it, such as LVM-activate or mdraid"
    return [
        Unheld(disk, layers, f"no resource starts what the resource {resource} uses", remedy)
        for disk, resource in used.items()
        if (layers := tuple(x for x in held.get(disk, ()) if not (x.is_plain or is_started(x))))
    ]
