# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds what the hold must leave alone, because a line or unit needs it before a lease can be had."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from enforcer._hold.exposure import CODE
from enforcer._next_boot import note
from enforcer._next_boot.boot import Boot
from enforcer._next_boot.check import Site, by_hand
from enforcer._next_boot.layers import VOLUME, ByDevice, Layer
from enforcer._next_boot.tables import OPTION, Line
from enforcer.model.findings import Finding, finding


class Unheld(NamedTuple):
    """One line that cannot wait, and the layers below it."""

    line: Line
    layers: tuple[Layer, ...]

    def findings(self, boot: Boot, site: Site) -> Iterator[Finding]:
        place = boot.place(self.line)
        remedy = by_hand(boot, self.line, site) or f"add the option {OPTION} to {place}"
        for layer in (layer for layer in self.layers if not layer.is_plain):
            name = layer.name.partition("/")[0] if layer.kind == VOLUME else layer.name.rpartition("/")[2]
            said = f"{place} cannot wait for a lease, so at the next boot udev may start the {layer}"
            yield finding(CODE, name, f"{said}, and write to it while another node does", remedy)


def find(boot: Boot, held: ByDevice, disks: Mapping[str, str], waits: Callable[[str], bool]) -> list[Unheld]:
    """``disks``: those of the note. ``waits(path)``: systemd would see that device only once the gate is in force."""
    waiting, first = {*boot.moved}, {line.target: line for line in reversed(boot.lines)}
    found = []
    for line in boot.lines:
        is_used = line.fstype == "swap" or (line.target.startswith("/") and first[line.target] == line)
        if is_used and line not in waiting and disks.get(line.disk) != note.MANAGED and boot.uses_unasked(line):
            layers = held.get(line.disk, ())
            if any(not layer.is_plain for layer in layers) or (line in boot.vital and waits(line.disk)):
                found.append(Unheld(line, layers))
    return found
