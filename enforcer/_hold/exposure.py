# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the stacks with metadata of their own that the next boot could start on an enforced disk."""

from __future__ import annotations

import functools
import os
from collections.abc import Iterator
from pathlib import Path

from enforcer._hold import initramfs, stages, udev
from enforcer._hold.initramfs import BadImage
from enforcer._hold.listing import COMMAND, SCRIPT, Verdict, dashed
from enforcer._hold.members import Kind
from enforcer._hold.stages import Stage
from enforcer._hold.survey import Stack, Survey
from enforcer.linux.distribution import text_of
from enforcer.model.findings import Finding, finding
from enforcer.storage.lvm.metadata import Volume
from enforcer.storage.vetoes import system_id

CODE = "boot-starts-stack"
HOLD_OFF = "enforcer.hold=off"
_BY_SETTINGS = "keep it from starting in mdadm.conf or lvm.conf, and rebuild the initramfs"


@functools.lru_cache(maxsize=16)
def _of_image(image: Path, host: str, scratch: Path, _version: tuple[int, ...]) -> Stage | str:
    """Return why it cannot be read instead of raising, so that a bad image too is read only once."""
    try:
        return stages.of_image(image, host, scratch)
    except BadImage as error:
        return str(error)


class Exposure:
    """``scratch``: a directory for temporary files. Not for the loop. Methods raise OSError."""

    def __init__(self, survey: Survey, scratch: Path) -> None:
        self._survey, self._scratch, self._root = survey, scratch, survey.root
        self._host = os.uname().nodename
        self._switches = text_of(survey.root / "proc/cmdline").replace('"', "").split()
        self._ids = system_id.learn(survey.root, self._host).ids
        self.real_root = stages.of_root(survey.root, self._host)

    def findings(self) -> list[Finding]:
        self.real_root = stages.of_root(self._root, self._host)  # the daemon may have written a new list since
        return [found for stack in self._survey.stacks if (found := next(self._against(stack), None))]

    def would_start(self, stack: Stack, volumes: list[Volume]) -> str:
        """Describe what starts of a stack, or of these volumes, if there is no hold."""
        known = (stage for stage in self._stages() if isinstance(stage, Stage))
        return next(filter(None, (self._started(stage, stack, volumes) for stage in known)), "")

    def _stages(self) -> Iterator[Stage | str]:
        """The real root comes first, because an image takes a second to read."""
        yield self.real_root
        for image, _ in initramfs.find(self._root):
            info = image.stat()
            found = _of_image(image, self._host, self._scratch, (info.st_ino, info.st_ctime_ns, info.st_size))
            yield found if isinstance(found, Stage) else f"{image} cannot be read: {found}"

    def _against(self, stack: Stack) -> Iterator[Finding]:
        def found(message: str, remedy: str) -> Finding:
            return finding(CODE, stack.name, message, remedy)

        if stack.kind is Kind.LVM and not stack.active:
            return
        for stage in self._stages():
            if isinstance(stage, str):
                yield found(f"the next boot may start {stack.describe(stack.active)}: {stage}", "rebuild that file")
            elif not self._is_held(stage, stack) and (what := self._started(stage, stack, stack.active)):
                by = f"the initramfs {stage.name}" if stage.name else "udev"
                said = f"at the next boot, {by} may start {what}, and write to it while another node does"
                yield found(said, self._remedy(stage, stack))
        if beside := _beside_exempt(stack):
            said = f"the next boot starts {stack.describe(beside)} together with a volume that is exempt from the hold"
            yield found(said, "move it or that volume, so that they share no pool or origin")

    def _is_held(self, stage: Stage, stack: Stack) -> bool:
        if stage.hold is None or HOLD_OFF in self._switches or (stack.kind is Kind.LVM and stage.lvm_passes_hold):
            return False
        if not {*stage.hold.system, *stage.hold.exempt}.isdisjoint(dashed(each.uuid) for each in stack.active):
            return False  # the list is older than the rule that enforces this volume
        survey = self._survey
        places = (  # a member on a volume is held with the disks below
            [survey.place(each) for each in (dev, *survey.devices[dev].device.below)] for dev in stack.members
        )
        return all(any(stage.hold.verdict(place) is not Verdict.FREE for place in each) for each in places)

    def _remedy(self, stage: Stage, stack: Stack) -> str:
        if HOLD_OFF in self._switches:
            return f"take {HOLD_OFF} off the kernel's command line, and reboot"
        if stage.hold is not None and stack.kind is Kind.LVM and stage.lvm_passes_hold:
            return "on the kernel's command line, let rd.lvm.lv name only the system's volumes, and drop rd.auto"
        return COMMAND if (self._root / SCRIPT).exists() else _BY_SETTINGS

    def _started(self, stage: Stage, stack: Stack, volumes: list[Volume]) -> str:
        metadata = stack.metadata
        if metadata is None:
            member = next(iter(stack.members.values()))
            return stack.describe() if stage.starts_array(member, self._switches) else ""
        is_closed = "EXPORTED" in metadata.words("status") or metadata.words("lock_type") - {"none"}
        if is_closed or not metadata.words("system_id") <= self._ids:
            return ""
        paths = {x: (self._survey.devices[x].device.path, *udev.record(self._root, x).links) for x in stack.members}
        if not any(stage.sees(member, paths[dev]) for dev, member in stack.members.items()):
            return ""
        return stack.describe(each for each in volumes if stage.starts_volume(metadata, each, self._switches))


def _beside_exempt(stack: Stack) -> list[Volume]:
    """List the enforced volumes that share a pool or an origin with an exempt one."""
    if stack.metadata is None or not stack.exempt:
        return []
    group = stack.metadata.group
    tied = {each.name for each in group.tied_to(part for volume in stack.exempt for part in group.parts(volume))}
    return [volume for volume in stack.active if volume.name in tied]
