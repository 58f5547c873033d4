# SPDX-License-Identifier: GPL-2.0-or-later
"""One look of the daemon for the hold: the list and the layers that it would write now, and what follows from them."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from enforcer._hold import plan
from enforcer._hold.exposure import Exposure
from enforcer._hold.lines import Lines, is_leased_whole
from enforcer._hold.listing import Verdict
from enforcer._hold.survey import Seen, Survey
from enforcer._next_boot import layers, tables
from enforcer._next_boot.boot import Boot
from enforcer._next_boot.check import Site, early_uses, needs_lease, read_boot
from enforcer.linux.distribution import text_of
from enforcer.model.findings import Finding, finding
from enforcer.model.resource import Device, DevNum
from enforcer.policy.engine import guards
from enforcer.policy.rules import Policy

_OF_KERNEL = ("root", "resume", "mount.usr")


@dataclass(frozen=True, slots=True)
class Node:
    """The facts of the settings. ``whole``: masks for the groups that are leased whole."""

    root: Path
    run_dir: Path
    site: Site
    whole: tuple[str, ...]
    store_device: str

    def survey(self, policy: Policy, devices: Mapping[DevNum, Seen], *, with_audit: bool) -> tuple[Survey, Boot]:
        """Raises OSError."""
        boot = read_boot(self.root)
        switches = (word.replace('"', "").partition("=") for word in text_of(self.root / "proc/cmdline").split())
        last = {name: value for name, _, value in switches if name in _OF_KERNEL}
        named = [tables.Line(0, (), value, "", "", (), False).disk for value in last.values()]
        own = filter(None, (*tables.system_disks(boot.lines, sys.prefix), *named, self.store_device))
        return Survey(self.root, policy, devices, own, with_audit=with_audit), boot


class Look:
    """Not for the loop. All methods raise OSError."""

    def __init__(
        self, node: Node, survey: Survey, boot: Boot, seen_by: Mapping[str, frozenset[str]], managed: Mapping[str, bool]
    ) -> None:
        """``managed`` says whether Pacemaker moves a group, for those of which it has told."""
        self._node, self._survey, self._boot = node, survey, boot
        stored = layers.stored(node.root)
        made = plan.Plan(survey, plan.memory_from(stored), seen_by)
        before = stored.get("managed") if node.site.pacemaker else None
        moved = {**dict.fromkeys(map(str, before if isinstance(before, list) else ()), True), **managed}
        groups = sorted(name for name, is_moved in moved.items() if is_moved)
        # The gate refuses every new map until Pacemaker runs, and Pacemaker's resources may need these volumes at once.
        self.listing = replace(made.listing, whole=(*node.whole, *groups), early=("yes",) * node.site.pacemaker)
        self.exposure = Exposure(survey, node.run_dir)
        lines = Lines(survey, self.listing, self.exposure.real_root.md.uuids)
        self.lines = lines.layers({line.disk for line in boot.lines} - {""}, layers.read(node.root))
        before = stored.get("waiting")
        waited = before if isinstance(before, list) else []  # a shutdown stops the devices before the last look
        waiting = [x for x in self.lines if lines.waits(x) or (x in waited and survey.finder.find(x) is None)]
        self.memory = {"lines": self.lines, "waiting": waiting, "managed": groups, **made.memory.as_json()}

    def held_disks(self) -> set[str]:
        """Name the LUNs of this node that are held, as a whole or in part."""
        survey = self._survey
        held = (each for each in survey.on_disks if self.listing.verdict(survey.place(each.dev)) is not Verdict.FREE)
        return {resource.lun for device in held for resource in device.resources if resource not in device.former}

    def stopped(self) -> list[str]:
        """Describe all that starts by itself only without the hold."""
        found = []
        for stack in self._survey.stacks:
            is_whole = is_leased_whole(self._survey, self.listing, stack)
            found.append(self.exposure.would_start(stack, [*stack.enforced] if is_whole else stack.active))
        return [*filter(None, found)]

    def obstacles(self) -> list[dict[str, str]]:
        """List the lines with which a boot under the hold would go wrong."""
        survey = self._survey

        def counts(device: Device, line: tables.Line) -> bool:
            return needs_lease(survey.policy, guards(survey.policy, *survey.devices[device.dev]), line)

        devices = [each.device for each in survey.devices.values()]
        unplaced = (each for each in self.unplaced() if each.code == "boot-fails")
        return [{"message": each.message, "remedy": each.remedy} for each in unplaced] + [
            {"message": use.finding().message, "remedy": use.by_hand or f"add the option x-enforcer to {use.place}"}
            for use in early_uses(survey.root, self._node.site, devices, counts, held=self.lines)
            if use.needs_start or (use.fails_with and use.device.dev not in survey.exempt)
        ]

    def unplaced(self) -> list[Finding]:
        """Report each line whose device may lie in a held stack that has never run here."""
        boot = self._boot
        opened = {line.target for line in boot.lines if line.unlocks}
        absent = (x for x in boot.lines if x.disk and x.disk not in self.lines and x.disk not in opened)
        lines = [x for x in absent if x.target != "/" and (x in boot.needed or (x.ours and boot.uses_unasked(x)))]
        option = f"add the option {tables.OPTION}, and "
        return [
            finding(
                "boot-fails" if line in boot.vital else "boot-unmounted",
                line.target,
                f"{line.source} of {boot.place(line)} is not there, so the next boot cannot tell which stack to start",
                option * (not line.ours) + "name its volume or array, or start that here once and run: enforcer status",
            )
            for line in (lines if lines and self.stopped() else ())
        ]
