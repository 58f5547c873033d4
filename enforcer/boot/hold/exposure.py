# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the stacks with metadata of their own that the next boot could start on an enforced disk.

While the hold is on, each image without it is a finding, because any LUN may get a stack. Without the hold, as on the
nodes of the chart, the settings of each stage decide, and each stack that they would start is a finding.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from enforcer.boot.hold import images, stages, switch, system_stacks, udev
from enforcer.boot.hold.images import Contents, Image, Standard
from enforcer.boot.hold.listing import COMMAND, SCRIPT
from enforcer.boot.hold.members import Kind
from enforcer.boot.hold.stages import Stage
from enforcer.boot.hold.survey import Stack, Survey
from enforcer.boot.hold.system_stacks import Names
from enforcer.linux.distribution import text_of
from enforcer.model.disks.resource import DevNum
from enforcer.model.findings import Finding, finding, some
from enforcer.storage.identity import names
from enforcer.storage.lvm.metadata import Volume
from enforcer.storage.marks import system_id

CODE = "boot-starts-stack"
HOLD_OFF = "enforcer.hold=off"
_BY_SETTINGS = "keep it from starting in mdadm.conf or lvm.conf, and rebuild the initramfs"
_WRITES = "and write to it while another node does"


class Exposure:
    """``scratch``: a directory for temporary files. Not for the loop. Methods raise OSError."""

    def __init__(self, survey: Survey, scratch: Path) -> None:
        self._survey, self._scratch, self._root = survey, scratch, survey.root
        host = os.uname().nodename
        self._switches = text_of(survey.root / "proc/cmdline").replace('"', "").split()
        self._ids = system_id.learn(survey.root, host).ids
        self._standard = Standard(survey.root)
        self.real_root = stages.of_root(survey.root, host)

    def findings(self) -> list[Finding]:
        is_on = switch.is_on(self._root) and (self._root / SCRIPT).exists()
        stacks = [each for each in self._survey.stacks if each.kind is not Kind.LVM or each.active]
        found = [first for stack in stacks if (first := next(self._against(stack, is_on=is_on), None))]
        return [*found, *self._of_images(stacks)] if is_on else found

    def would_start(self, stack: Stack, volumes: list[Volume]) -> str:
        """Describe what starts of a stack, or of these volumes, if there is no hold."""
        of_images = (self._started(x.stage, stack, volumes) for _, x in self._images() if x.stage)
        return self._started(self.real_root, stack, volumes) or next(filter(None, of_images), "")

    def udev_would_start(self, stack: Stack, volumes: list[Volume]) -> str:
        """Do the same by the real root's settings alone, which are those that an administrator edits."""
        return self._started(self.real_root, stack, volumes)

    def _images(self) -> Iterator[tuple[Image, Contents]]:
        return ((image, images.read(image, self._scratch)) for image in images.find(self._root))

    def _of_images(self, stacks: list[Stack]) -> Iterator[Finding]:
        for image, contents in self._images():
            if flaw := self._standard.flaw(contents):
                said = f"the initramfs {image.path} {flaw}"
                if (stage := contents.stage) and not contents.has_hold:
                    started = [what for each in stacks if (what := self._started(stage, each, each.active))]
                    said += f", so the next boot may start {some(started) or 'a stack that another node creates'}"
                yield _finding(str(image.path), said, self._standard.obstacle(image, contents))
            elif self._standard.marker(image).exists():
                said = f"the initramfs {image.path} is rebuilt, but the boot loader or kdump may still have the old one"
                yield _finding(str(image.path), said, "")

    def _against(self, stack: Stack, *, is_on: bool) -> Iterator[Finding]:
        def found(message: str, remedy: str) -> Finding:
            return _finding(stack.name, message, remedy)

        is_lifted = HOLD_OFF in self._switches
        is_held = is_on and not is_lifted
        remedy = "" if (self._root / SCRIPT).exists() else _BY_SETTINGS
        remedy = f"take {HOLD_OFF} off the kernel's command line, and reboot" if is_lifted else remedy
        if not is_held and (what := self._started(self.real_root, stack, stack.active)):
            yield found(f"at the next boot, udev may start {what}, {_WRITES}", remedy)
        for image, contents in self._images():
            starts = f"at the next boot, the initramfs {image.path} may start"
            if contents.stage is None:
                if not is_held:
                    said = f"the next boot may start {stack.describe(stack.active)}: {image.path} cannot be read"
                    yield found(f"{said}: {contents.trouble}", "rebuild that file")
            elif self._standard.has_hold(contents) and not is_lifted:
                named = system_stacks.of_switches((*(contents.stage.dracut or ()), *self._switches))
                if what := _among(named, stack):
                    said = f"{starts} {what}, which the kernel's command line names, {_WRITES}"
                    yield found(said, "let rd.lvm.lv, rd.lvm.vg and rd.md.uuid name only the system's stacks")
                if what := _among(contents.system or frozenset(), stack):
                    said = f"{starts} {what} as a part of the system, {_WRITES}"
                    yield found(said, "move what the initramfs needs off that stack, and rebuild the initramfs")
            elif not is_held and (what := self._started(contents.stage, stack, stack.active)):
                yield found(f"{starts} {what}, {_WRITES}", remedy)
        if beside := _beside_exempt(stack):
            said = f"the next boot starts {stack.describe(beside)} together with a volume that is exempt from the hold"
            yield found(said, "move it or that volume, so that they share no pool or origin")

    def _started(self, stage: Stage, stack: Stack, volumes: list[Volume]) -> str:
        metadata = stack.metadata
        if metadata is None:
            member = next(iter(stack.members.values()))
            return stack.describe() if stage.starts_array(member, self._switches) else ""
        is_closed = "EXPORTED" in metadata.words("status") or metadata.words("lock_type") - {"none"}
        if is_closed or not metadata.words("system_id") <= self._ids:
            return ""
        if not any(stage.sees(x, paths) for dev, x in stack.members.items() for paths in self._namings(stage, dev)):
            return ""
        return stack.describe(each for each in volumes if stage.starts_volume(metadata, each, self._switches))

    def _namings(self, stage: Stage, dev: DevNum) -> Iterator[list[str]]:
        """Yield each set of paths under which a stage may show a disk to LVM's filter."""
        survey, partition, shown = self._survey, 0, [dev]
        part = names.kpartx_part(uuid := survey.dm_uuid(dev))
        if stage.name and not stage.has_multipath and names.is_multipath(part[1] if part else uuid):
            below = (each for each in survey.devices[dev].device.below if each in survey.devices)
            partition, shown = part[0] if part else 0, [x for x in below if not survey.devices[x].device.below]
        for each in shown:
            device, links = survey.devices[each].device, udev.record(self._root, each).links
            path = device.path
            if stage.name and not device.name.startswith(("dm-", "md")):
                links = tuple(link for link in links if link.startswith("/dev/disk/"))  # it lacks the site's rules
            if partition:
                path += f"{'p' * path[-1].isdigit()}{partition}"
                links = tuple(f"{link}-part{partition}" for link in links)
            yield [path, *links]
            yield [_renamed(path), *links]


def _renamed(path: str) -> str:
    """Give a device another kernel name, as any boot may."""
    return re.sub(r"^(/dev/(?:sd|vd|xvd))[a-z]+|^(\D+)\d+", lambda x: f"{x[1]}z" if x[1] else f"{x[2]}99", path)


def _among(listed: Names, stack: Stack) -> str:
    """Describe the part of a stack that a list of the system's stacks lets start."""
    if stack.kind is Kind.LVM:
        return stack.describe(x for x in stack.active if system_stacks.include(listed, f"lv {stack.name}/{x.name}"))
    kind = "md" if stack.kind is Kind.MD else "bcache"
    return stack.describe() if any(system_stacks.name(kind, x.uuid) in listed for x in stack.members.values()) else ""


def _beside_exempt(stack: Stack) -> list[Volume]:
    """List the enforced volumes that share a pool or an origin with an exempt one."""
    if stack.metadata is None or not stack.exempt:
        return []
    group = stack.metadata.group
    tied = {each.name for each in group.tied_to(part for volume in stack.exempt for part in group.parts(volume))}
    return [volume for volume in stack.active if volume.name in tied]


def _finding(subject: str, message: str, other_remedy: str) -> Finding:
    """Make a finding. Without another remedy, the images may be rebuilt unasked."""
    return replace(finding(CODE, subject, message, other_remedy or COMMAND), fixed_by_rebuild=not other_remedy)
