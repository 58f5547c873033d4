# SPDX-License-Identifier: GPL-2.0-or-later
"""One look of the daemon at the next boot: the note and the list that it would write now, and their findings."""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping, Set
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from enforcer.boot.fstab import layers, tables
from enforcer.boot.fstab.boot import Boot
from enforcer.boot.fstab.check import Site, read_boot
from enforcer.boot.fstab.note import LOCAL, MANAGED, Note
from enforcer.boot.hold import line_stacks, plan, unheld
from enforcer.boot.hold.exposure import Exposure
from enforcer.boot.hold.lines import Lines, is_leased_whole
from enforcer.boot.hold.listing import Verdict
from enforcer.boot.hold.members import Kind
from enforcer.boot.hold.survey import Seen, Survey
from enforcer.daemon.boot_hold import notes
from enforcer.daemon.devices.peers.other_nodes import can_be_claimed
from enforcer.linux.distribution import text_of
from enforcer.model.disks.resource import DevNum
from enforcer.model.findings import Finding, finding
from enforcer.policy.engine import Facts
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
    policy_places: tuple[str, ...]

    def survey(self, policy: Policy, devices: Mapping[DevNum, Seen]) -> tuple[Survey, Boot]:
        """The boot has its lines as they are written. Raises OSError."""
        boot = read_boot(self.root, None)
        switches = (word.replace('"', "").partition("=") for word in text_of(self.root / "proc/cmdline").split())
        last = {name: value for name, _, value in switches if name in _OF_KERNEL}
        named = [tables.Line(0, (), value, "", "", (), False).disk for value in last.values()]
        own = filter(None, (*tables.system_disks(boot.lines, sys.prefix), *named, self.store_device))
        return Survey(self.root, policy, self._until_settled(devices), own), boot

    def _until_settled(self, devices: Mapping[DevNum, Seen]) -> Mapping[DevNum, Seen]:
        """Most new disks prove private in a round, so only those that were held before count as enforced till then."""
        pending = {dev: each for dev, each in devices.items() if each.facts.may_prove_private}
        held = plan.memory_from(layers.stored(self.root)).held_luns() if pending else set()
        new = ((dev, x) for dev, x in pending.items() if held.isdisjoint(each.lun for each in x.device.resources))
        hoped = {
            dev: Seen(x.device, replace(x.facts, unproven=False, pending=True, uncompared=x.facts.contested))
            for dev, x in new
        }
        return {**devices, **hoped}


class Cluster(NamedTuple):
    """What the other nodes and Pacemaker have told."""

    seen_by: Mapping[str, frozenset[str]]  # LUN -> the other nodes that see it
    new: Set[str]  # the LUNs that came after the store's last answer
    managed: Mapping[str, bool]  # whether Pacemaker moves a group, for those of which it has told
    private: Set[str] | None  # None on a node that claims nothing
    entries: Collection[str]  # all that the nodes have published

    def facts(self, lun: str) -> Facts:
        unproven = self.private is not None and can_be_claimed(lun) and lun not in self.private
        return Facts(self.seen_by.get(lun, frozenset()), unproven=unproven)


class Look:
    """Not for the loop. All methods raise OSError."""

    def __init__(
        self,
        node: Node,
        survey: Survey,
        written: Boot,
        cluster: Cluster,
        facts: notes.Facts,
        before: Note,
        *,
        holds: bool,
    ) -> None:
        """``before``: the last note. ``holds``: the hold is on, or about to be."""
        self._node, self._cluster = node, cluster
        stored = layers.stored(node.root)
        self._before = plan.memory_from(stored)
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
        self.note = notes.make(survey, written, held, facts, before)
        self.boot = read_boot(node.root, self.note)
        old = stored.get("waiting")
        waited = old if isinstance(old, list) else []  # a shutdown stops the devices before the last look
        waiting = [x for x in self.lines if self._layers.waits(x) or (x in waited and survey.finder.find(x) is None)]
        self._unheld = [
            *unheld.of_lines(self.boot, node.site, held, self.note.disks, {*waiting * holds}.__contains__),
            *unheld.of_resources(used, held, groups, arrays=arrays),
        ]
        if self._unheld:
            paths = {each.disk for each in self._unheld if not each.layers}
            self._make_list(survey.sparing(paths, {layer for each in self._unheld for layer in each.layers}))
        self.memory = {"lines": self.lines, "waiting": waiting, "managed": self.managed, **self.plan.memory.as_json()}
        self.memory |= {"stacks": self.stacks, "starts": self._starts}

    def _find_starts(self, before: Mapping[str, line_stacks.Noted], paths: Collection[str]) -> None:
        """Add what other nodes have seen. It stays apart from ``lines``, because a peer's word must free no stack."""
        known = line_stacks.LineStacks(before, self._cluster.entries, self._layers.is_here)
        running = self._layers.running(paths)
        known.see(running, self._layers.below_groups())
        self.stacks = known.to_keep(paths)
        found = {x: running[x] if x in running else known.below(x, self.lines.get(x)) for x in sorted(paths)}
        self._starts = {path: stack for path, stack in found.items() if stack and stack != self.lines.get(path)}

    def _make_list(self, survey: Survey) -> None:
        node = self._node
        self.survey, self.plan = survey, plan.Plan(survey, self._before, self._cluster.facts, self._cluster.new)
        # The gate refuses every new map until Pacemaker runs, and Pacemaker's resources may need these volumes at once.
        early = ("yes",) * node.site.pacemaker
        self.listing = replace(self.plan.listing, whole=(*node.whole, *self.managed), early=early)
        self.exposure = Exposure(survey, node.run_dir)
        self._layers = Lines(survey, self.listing, self.exposure.real_root.md.uuids)

    def held_disks(self) -> set[str]:
        """Name the LUNs of this node that are held, as a whole or in part."""
        survey = self.survey
        held = (each for each in survey.on_disks if self.listing.verdict(survey.place(each.dev)) is not Verdict.FREE)
        return {resource.lun for device in held for resource in device.resources if resource not in device.former}

    def members(self) -> dict[str, list[str]]:
        """List the devices with the label of each md array or member of bcache, by its UUID."""
        found: dict[str, list[str]] = {}
        for dev, member in sorted(self.survey.members.items()):
            if member.kind is not Kind.LVM:
                found.setdefault(member.uuid, []).append(self.survey.devices[dev].device.path)
        return found

    def stopped(self) -> list[str]:
        """Describe all that starts by itself only without the hold."""
        found = []
        for stack in self.survey.stacks:
            is_whole = is_leased_whole(self.survey, self.listing, stack)
            found.append(self.exposure.would_start(stack, [*stack.enforced] if is_whole else stack.active))
        return [*filter(None, found)]

    def findings(self) -> list[Finding]:
        """Report the stacks that stay unheld, and the lines whose stacks are unknown."""
        of_stacks = (found for each in self._unheld for found in each.findings())
        return [*{each.subject: each for each in of_stacks}.values(), *self._unplaced()]

    def _unplaced(self) -> list[Finding]:
        """Report each line whose device may lie in a held stack that has never run here."""
        boot = self.boot
        opened = {line.target for line in boot.lines if line.unlocks}
        absent = (x for x in boot.lines if x.disk and x.disk not in self.lines and x.disk not in opened)
        absent = (x for x in absent if x.target != "/" and self.note.disks.get(x.disk) not in (LOCAL, MANAGED))
        told = {path for path, stack in self._starts.items() if all(each.kind != layers.CRYPT for each in stack)}
        absent = (x for x in absent if x.disk not in told or x not in boot.moved)
        lines = [x for x in absent if x in boot.needed or (x.ours and boot.uses_unasked(x))]
        return [
            finding(
                "boot-fails" if line in boot.vital else "boot-unmounted",
                line.target,
                f"{line.source} of {boot.place(line)} is not there, so the next boot cannot tell which stack to start",
                "name its volume or array, or start that here once and run: enforcer status",
            )
            for line in (lines if lines and self.stopped() else ())
        ]
