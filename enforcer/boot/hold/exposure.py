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
from enforcer.boot.hold.hold_list import COMMAND, SCRIPT
from enforcer.boot.hold.images import BootImage, ImageChecker, ImageContents
from enforcer.boot.hold.members import MemberKind
from enforcer.boot.hold.stages import BootStage
from enforcer.boot.hold.survey import EnforcedStack, HoldSurvey
from enforcer.boot.hold.system_stacks import Names
from enforcer.linux.distribution import read_text_or_empty
from enforcer.model.disks.resource import DevNum
from enforcer.model.findings import Finding, finding, format_names
from enforcer.storage.identity import names
from enforcer.storage.lvm.metadata import Volume
from enforcer.storage.marks import system_id

CODE = "boot-starts-stack"
HOLD_OFF = "enforcer.hold=off"
_SETTINGS_REMEDY = "keep it from starting in mdadm.conf or lvm.conf, and rebuild the initramfs"
_WRITES = "and write to it while another node does"


class ExposureCheck:
    """Finds the stacks that the next boot could start without a lease.

    ``scratch`` is a directory for temporary files. Do not call it on the event loop. Methods raise OSError.
    """

    def __init__(self, survey: HoldSurvey, scratch: Path) -> None:
        self._survey, self._scratch, self._root = survey, scratch, survey.root
        host = os.uname().nodename
        self._cmdline = read_text_or_empty(survey.root / "proc/cmdline").replace('"', "").split()
        self._ids = system_id.read_system_ids(survey.root, host).ids
        self._checker = ImageChecker(survey.root)
        self.real_root = stages.read_stage(survey.root, host)

    def findings(self) -> list[Finding]:
        is_on = switch.is_on(self._root) and (self._root / SCRIPT).exists()
        stacks = [each for each in self._survey.stacks if each.kind is not MemberKind.LVM or each.active]
        found = [first for stack in stacks if (first := next(self._stack_findings(stack, is_on=is_on), None))]
        return [*found, *self._image_findings(stacks)] if is_on else found

    def would_start(self, stack: EnforcedStack, volumes: list[Volume]) -> str:
        """Describe what starts of a stack, or of these volumes, if there is no hold."""
        of_images = (self._describe_started(x.stage, stack, volumes) for _, x in self._images() if x.stage)
        return self._describe_started(self.real_root, stack, volumes) or next(filter(None, of_images), "")

    def udev_would_start(self, stack: EnforcedStack, volumes: list[Volume]) -> str:
        """Describe what the real root's settings alone would start.

        Those are the settings that an administrator edits.
        """
        return self._describe_started(self.real_root, stack, volumes)

    def _images(self) -> Iterator[tuple[BootImage, ImageContents]]:
        return ((image, images.read(image, self._scratch)) for image in images.find(self._root))

    def _image_findings(self, stacks: list[EnforcedStack]) -> Iterator[Finding]:
        for image, contents in self._images():
            if flaw := self._checker.rebuild_reason(contents):
                message = f"the initramfs {image.path} {flaw}"
                if (stage := contents.stage) and not contents.has_hold:
                    started = [what for each in stacks if (what := self._describe_started(stage, each, each.active))]
                    message += (
                        f", so the next boot may start {format_names(started) or 'a stack that another node creates'}"
                    )
                yield _finding(str(image.path), message, self._checker.obstacle(image, contents))
            elif self._checker.marker(image).exists():
                message = (
                    f"the initramfs {image.path} is rebuilt, but the boot loader or kdump may still have the old one"
                )
                yield _finding(str(image.path), message, "")

    def _stack_findings(self, stack: EnforcedStack, *, is_on: bool) -> Iterator[Finding]:
        def found(message: str, remedy: str) -> Finding:
            return _finding(stack.name, message, remedy)

        is_lifted = HOLD_OFF in self._cmdline
        is_held = is_on and not is_lifted
        remedy = "" if (self._root / SCRIPT).exists() else _SETTINGS_REMEDY
        remedy = f"take {HOLD_OFF} off the kernel's command line, and reboot" if is_lifted else remedy
        if not is_held and (what := self._describe_started(self.real_root, stack, stack.active)):
            yield found(f"at the next boot, udev may start {what}, {_WRITES}", remedy)
        for image, contents in self._images():
            starts = f"at the next boot, the initramfs {image.path} may start"
            if contents.stage is None:
                if not is_held:
                    text = f"the next boot may start {stack.describe(stack.active)}: {image.path} cannot be read"
                    yield found(f"{text}: {contents.error}", "rebuild that file")
            elif self._checker.has_hold(contents) and not is_lifted:
                named = system_stacks.from_cmdline((*(contents.stage.dracut or ()), *self._cmdline))
                if what := _describe_listed(named, stack):
                    text = f"{starts} {what}, which the kernel's command line names, {_WRITES}"
                    yield found(text, "let rd.lvm.lv, rd.lvm.vg and rd.md.uuid name only the system's stacks")
                if what := _describe_listed(contents.system or frozenset(), stack):
                    text = f"{starts} {what} as a part of the system, {_WRITES}"
                    yield found(text, "move what the initramfs needs off that stack, and rebuild the initramfs")
            elif not is_held and (what := self._describe_started(contents.stage, stack, stack.active)):
                yield found(f"{starts} {what}, {_WRITES}", remedy)
        if beside := _tied_to_exempt(stack):
            text = f"the next boot starts {stack.describe(beside)} together with a volume that is exempt from the hold"
            yield found(text, "move it or that volume, so that they share no pool or origin")

    def _describe_started(self, stage: BootStage, stack: EnforcedStack, volumes: list[Volume]) -> str:
        metadata = stack.metadata
        if metadata is None:
            member = next(iter(stack.members.values()))
            return stack.describe() if stage.starts_array(member, self._cmdline) else ""
        is_closed = "EXPORTED" in metadata.words("status") or metadata.words("lock_type") - {"none"}
        if is_closed or not metadata.words("system_id") <= self._ids:
            return ""
        if not any(
            stage.uses_physical_volume(x, paths)
            for dev, x in stack.members.items()
            for paths in self._filter_paths(stage, dev)
        ):
            return ""
        return stack.describe(each for each in volumes if stage.starts_volume(metadata, each, self._cmdline))

    def _filter_paths(self, stage: BootStage, dev: DevNum) -> Iterator[list[str]]:
        """Yield each set of paths under which a stage may show a disk to LVM's filter."""
        survey, partition, shown = self._survey, 0, [dev]
        part = names.kpartx_part(uuid := survey.dm_uuid(dev))
        if stage.name and not stage.has_multipath and names.is_multipath(part[1] if part else uuid):
            below = (each for each in survey.devices[dev].device.below if each in survey.devices)
            partition, shown = part[0] if part else 0, [x for x in below if not survey.devices[x].device.below]
        for each in shown:
            device, links = survey.devices[each].device, udev.read_record(self._root, each).links
            path = device.path
            if stage.name and not device.name.startswith(("dm-", "md")):
                links = tuple(link for link in links if link.startswith("/dev/disk/"))  # it lacks the site's rules
            if partition:
                path += f"{'p' * path[-1].isdigit()}{partition}"
                links = tuple(f"{link}-part{partition}" for link in links)
            yield [path, *links]
            yield [_with_other_kernel_name(path), *links]


def _with_other_kernel_name(path: str) -> str:
    """Give a device another kernel name, as any boot may."""
    return re.sub(r"^(/dev/(?:sd|vd|xvd))[a-z]+|^(\D+)\d+", lambda x: f"{x[1]}z" if x[1] else f"{x[2]}99", path)


def _describe_listed(listed: Names, stack: EnforcedStack) -> str:
    """Describe the part of a stack that a list of the system's stacks lets start."""
    if stack.kind is MemberKind.LVM:
        return stack.describe(x for x in stack.active if system_stacks.includes(listed, f"lv {stack.name}/{x.name}"))
    kind = "md" if stack.kind is MemberKind.MD else "bcache"
    return stack.describe() if any(system_stacks.name(kind, x.uuid) in listed for x in stack.members.values()) else ""


def _tied_to_exempt(stack: EnforcedStack) -> list[Volume]:
    """List the enforced volumes that share a pool or an origin with an exempt one."""
    if stack.metadata is None or not stack.exempt:
        return []
    group = stack.metadata.group
    tied = {each.name for each in group.tied_to(part for volume in stack.exempt for part in group.parts(volume))}
    return [volume for volume in stack.active if volume.name in tied]


def _finding(subject: str, message: str, other_remedy: str) -> Finding:
    """Make a finding. Without another remedy, the images may be rebuilt unasked."""
    return replace(finding(CODE, subject, message, other_remedy or COMMAND), fixed_by_rebuild=not other_remedy)
