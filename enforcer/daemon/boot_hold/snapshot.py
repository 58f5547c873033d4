# SPDX-License-Identifier: GPL-2.0-or-later
"""A snapshot of the next boot: the note and hold list to write now, and their findings."""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping, Set
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from enforcer.boot.fstab import layers, tables
from enforcer.boot.fstab.boot import NextBoot
from enforcer.boot.fstab.check import SiteSettings, read_boot
from enforcer.boot.fstab.note import LOCAL, MANAGED, BootNote
from enforcer.boot.hold import line_stacks, plan, unheld
from enforcer.boot.hold.exposure import ExposureCheck
from enforcer.boot.hold.hold_list import HoldVerdict
from enforcer.boot.hold.lines import LineLayers, is_leased_whole
from enforcer.boot.hold.members import MemberKind
from enforcer.boot.hold.survey import HoldSurvey, SurveyedDevice
from enforcer.daemon.boot_hold import notes
from enforcer.daemon.devices.peers.other_nodes import can_be_claimed
from enforcer.linux.distribution import read_text_or_empty
from enforcer.model.disks.resource import DevNum
from enforcer.model.findings import Finding, finding
from enforcer.policy.engine import PolicyFacts
from enforcer.policy.rules import Policy

_KERNEL_DISK_OPTIONS = ("root", "resume", "mount.usr")


@dataclass(frozen=True, slots=True)
class HoldSettings:
    """The settings that the hold needs. ``whole`` has globs for the groups that are leased whole."""

    root: Path
    run_dir: Path
    site: SiteSettings
    whole: tuple[str, ...]
    store_device: str
    policy_places: tuple[str, ...]

    def survey(self, policy: Policy, devices: Mapping[DevNum, SurveyedDevice]) -> tuple[HoldSurvey, NextBoot]:
        """Survey the devices, and read the boot's lines as they are written. Raises OSError."""
        boot = read_boot(self.root, None)
        switches = (
            word.replace('"', "").partition("=") for word in read_text_or_empty(self.root / "proc/cmdline").split()
        )
        last = {name: value for name, _, value in switches if name in _KERNEL_DISK_OPTIONS}
        named = [tables.BootLine(0, (), value, "", "", (), False).disk for value in last.values()]
        own = filter(None, (*tables.system_disks(boot.lines, sys.prefix), *named, self.store_device))
        return HoldSurvey(self.root, policy, self._assume_private(devices), own), boot

    def _assume_private(self, devices: Mapping[DevNum, SurveyedDevice]) -> Mapping[DevNum, SurveyedDevice]:
        """Treat new, unproven disks as private, unless they were held before.

        Most new disks prove private within a round. Until then, only the held ones count as enforced.
        """
        pending = {dev: each for dev, each in devices.items() if each.facts.may_prove_private}
        held = plan.parse_memory(layers.read_file(self.root)).held_luns() if pending else set()
        new = ((dev, x) for dev, x in pending.items() if held.isdisjoint(each.lun for each in x.device.resources))
        hoped = {
            dev: SurveyedDevice(x.device, replace(x.facts, unproven=False, pending=True, uncompared=x.facts.contested))
            for dev, x in new
        }
        return {**devices, **hoped}


class HoldClusterFacts(NamedTuple):
    """The facts that the other nodes and Pacemaker have reported."""

    seen_by: Mapping[str, frozenset[str]]  # LUN -> the other nodes that see it
    new: Set[str]  # the LUNs that came after the store's last answer
    managed: Mapping[str, bool]  # whether Pacemaker moves a group, for those that it has reported on
    private: Set[str] | None  # None on a node that claims nothing
    entries: Collection[str]  # all that the nodes have published

    def facts(self, lun: str) -> PolicyFacts:
        unproven = self.private is not None and can_be_claimed(lun) and lun not in self.private
        return PolicyFacts(self.seen_by.get(lun, frozenset()), unproven=unproven)


class HoldSnapshot:
    """The note and hold list for the next boot, computed from the current state.

    It blocks, so do not use it on the event loop. All methods raise OSError.
    """

    def __init__(
        self,
        node: HoldSettings,
        survey: HoldSurvey,
        written: NextBoot,
        cluster: HoldClusterFacts,
        facts: notes.BootNoteFacts,
        before: BootNote,
        *,
        holds: bool,
    ) -> None:
        """Compute the note and the hold list.

        ``before``: the last note. ``holds``: the hold is on, or about to be.
        """
        self._node, self._cluster = node, cluster
        stored = layers.read_file(node.root)
        self._before = plan.parse_memory(stored)
        old = stored.get("managed") if node.site.pacemaker else None
        moved = {**dict.fromkeys(map(str, old if isinstance(old, list) else ()), True), **cluster.managed}
        self.managed = sorted(name for name, is_moved in moved.items() if is_moved)
        self._make_list(survey)
        resources = facts.resources or ()
        used = {path: each.id for each in resources for path in each.devices if not each.creates(path)}
        groups = {name for each in resources for name in each.volume_groups}
        arrays = any(each.agent in ("Raid1", "mdraid") for each in resources)
        paths = {*(line.disk for line in written.lines), *used} - {""}
        self.lines = self._layers.layers(paths, layers.read(node.root))
        self._find_starts(line_stacks.read(stored), {line.disk for line in written.lines} - {""})
        held = self.lines if holds else {}
        self.note = notes.build_note(survey, written, held, facts, before)
        self.boot = read_boot(node.root, self.note)
        old = stored.get("waiting")
        waited = old if isinstance(old, list) else []  # a shutdown stops the devices before the last refresh
        waiting = [
            x for x in self.lines if self._layers.waits_for_gate(x) or (x in waited and survey.finder.find(x) is None)
        ]
        self._unheld = [
            *unheld.needed_by_lines(self.boot, node.site, held, self.note.disks, {*waiting * holds}.__contains__),
            *unheld.needed_by_resources(used, held, groups, arrays=arrays),
        ]
        if self._unheld:
            paths = {each.disk for each in self._unheld if not each.layers}
            self._make_list(survey.with_exempt(paths, {layer for each in self._unheld for layer in each.layers}))
        self.memory = {"lines": self.lines, "waiting": waiting, "managed": self.managed, **self.plan.memory.as_json()}
        self.memory |= {"stacks": self.stacks, "starts": self._starts}

    def _find_starts(self, before: Mapping[str, line_stacks.NotedLayers], paths: Collection[str]) -> None:
        """Add the stacks that other nodes have seen.

        They stay apart from ``lines``, because a peer's record must not free a stack.
        """
        known = line_stacks.LineStacks(before, self._cluster.entries, self._layers.is_here)
        running = self._layers.running(paths)
        known.record_running(running, self._layers.below_groups())
        self.stacks = known.notes_to_keep(paths)
        found = {x: running[x] if x in running else known.layers_below(x, self.lines.get(x)) for x in sorted(paths)}
        self._starts = {path: stack for path, stack in found.items() if stack and stack != self.lines.get(path)}

    def _make_list(self, survey: HoldSurvey) -> None:
        node = self._node
        self.survey, self.plan = survey, plan.HoldPlan(survey, self._before, self._cluster.facts, self._cluster.new)
        # The gate refuses every new map until Pacemaker runs, and Pacemaker's resources may need these volumes at once.
        early = ("yes",) * node.site.pacemaker
        self.listing = replace(self.plan.listing, whole=(*node.whole, *self.managed), early=early)
        self.exposure = ExposureCheck(survey, node.run_dir)
        self._layers = LineLayers(survey, self.listing, self.exposure.real_root.md.uuids)

    def held_disks(self) -> set[str]:
        """Name the LUNs of this node that are held, as a whole or in part."""
        survey = self.survey
        held = (
            each
            for each in survey.on_disks
            if self.listing.verdict(survey.device_keys(each.dev)) is not HoldVerdict.FREE
        )
        return {resource.lun for device in held for resource in device.resources if resource not in device.former}

    def members(self) -> dict[str, list[str]]:
        """List the devices with the label of each md array or member of bcache, by its UUID."""
        found: dict[str, list[str]] = {}
        for dev, member in sorted(self.survey.members.items()):
            if member.kind is not MemberKind.LVM:
                found.setdefault(member.uuid, []).append(self.survey.devices[dev].device.path)
        return found

    def describe_held_stacks(self) -> list[str]:
        """Describe each stack that would start by itself without the hold."""
        found = []
        for stack in self.survey.stacks:
            is_whole = is_leased_whole(self.survey, self.listing, stack)
            found.append(self.exposure.would_start(stack, [*stack.enforced] if is_whole else stack.active))
        return [*filter(None, found)]

    def findings(self) -> list[Finding]:
        """Report the stacks that stay unheld, and the lines whose stacks are unknown."""
        of_stacks = (found for each in self._unheld for found in each.findings())
        return [*{each.subject: each for each in of_stacks}.values(), *self._unknown_stack_findings()]

    def _unknown_stack_findings(self) -> list[Finding]:
        """Report each line whose device may lie in a held stack that has never run here."""
        boot = self.boot
        opened = {line.target for line in boot.lines if line.unlocks}
        absent = (x for x in boot.lines if x.disk and x.disk not in self.lines and x.disk not in opened)
        absent = (x for x in absent if x.target != "/" and self.note.disks.get(x.disk) not in (LOCAL, MANAGED))
        published = {path for path, stack in self._starts.items() if all(each.kind != layers.CRYPT for each in stack)}
        absent = (x for x in absent if x.disk not in published or x not in boot.gated)
        lines = [x for x in absent if x in boot.needed or (x.asks_for_gate and boot.starts_automatically(x))]
        return [
            finding(
                "boot-fails" if line in boot.vital else "boot-unmounted",
                line.target,
                f"{line.source} of {boot.place(line)} is not there, so the next boot cannot tell which stack to start",
                "name its volume or array, or start that here once and run: enforcer status",
            )
            for line in (lines if lines and self.describe_held_stacks() else ())
        ]
