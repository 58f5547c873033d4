# SPDX-License-Identifier: GPL-2.0-or-later
"""Refusals of LVM commands. Each names the volume, says how to ask for less, and is shown once."""

from __future__ import annotations

from dataclasses import replace

from enforcer.daemon.devices.peers.copies import with_copy_remedy
from enforcer.daemon.lvm.needs import LvmCommandNeed
from enforcer.daemon.requests import volume_messages
from enforcer.daemon.requests.request import Request
from enforcer.model.disks.volumes import is_change, is_volume
from enforcer.model.intent import Source, Verdict
from enforcer.storage.lvm.commands import LvmCommand
from enforcer.util.clock import boot_ns
from enforcer.util.escape import for_terminal

REPORT_AGAIN_NS = 5_000_000_000  # after such a pause, somebody has answered a question or typed a new command
MAX_CALLERS = 256
_BY_NAME = "name the volumes instead, as in "
_LEAVE_FIRST = "take the disk out of its group first: vgreduce {group} DISK; if it is only a copy: wipefs -a DISK"
_INSTEAD = {
    "lvm": "run each command by itself, and " + _BY_NAME + "lvremove {group}/NAME",
    "vgremove": _BY_NAME + "lvremove {group}/NAME",
    "vgreduce": _BY_NAME + "lvremove {group}/NAME, and leave out --force",
    "pvmove": _BY_NAME + "pvmove -n NAME DISK",
    "vgcfgrestore": "name the backup with --file, so that only the volumes count that it changes",
    "pvcreate": _LEAVE_FIRST,
    "pvremove": _LEAVE_FIRST,
}


def with_lvm_message(verdict: Verdict, command: LvmCommand, need: LvmCommandNeed) -> Verdict:
    """Return the verdict on a command, in LVM's terms if leases block it."""
    used = [held.lease.resource for held in verdict.blocking if is_volume(held.lease.resource)]
    volume = next((name for resource, name in need.volumes.items() if any(map(resource.overlaps, used))), "")
    if volume_messages.all_blockers_live(verdict):
        verdict = volume_messages.reword_change_refusal(verdict, need.group, command.name, need.volumes)
    elif verdict.blocking:
        verdict = replace(verdict, reason=f"{need.group}/{volume}".rstrip("/") + f": {verdict.reason}")
    whole = [r for held in verdict.blocking if not is_volume(r := held.lease.resource) and not is_change(r)]
    if whole and not any(r.overlaps(disk) for r in whole for disk in need.disks | need.missing):
        verdict = replace(verdict, reason=f"{verdict.reason}; {whole[0]} may be the disk that is missing here")
    if used and need.complete and not any(r.overlaps(disk) for r in used for disk in need.disks):
        first = verdict.remedy or f"end its use on {verdict.blocking[0].lease.holder.node}"
        verdict = replace(verdict, remedy=with_copy_remedy(first, f"{used[0].lun} or the group here"))
    if not volume or not command.unparsed_part():
        return verdict
    subject = "a shell or script of lvm" if command.name == "lvm" else for_terminal(command.unparsed_part(), 80)
    instead = _INSTEAD.get(command.name, _BY_NAME + "{command} {group}/NAME" if command.name.startswith("lv") else "")
    reason = f"{subject} needs all volumes of {need.group}"
    advice = instead.format(command=command.name, group=need.group)
    return replace(verdict, reason=f"{verdict.reason}, because {reason}; {advice}".removesuffix("; "))


class CommandRefusals:
    """The last refusal of each command. LVM tries every disk several times before it gives up."""

    def __init__(self) -> None:
        self._last: dict[tuple[int, int], tuple[int, Verdict | None]] = {}  # by thread and its start: when, and why

    def record(self, request: Request, refusal: Verdict | None) -> None:
        """Record that this caller is refused now."""
        self._last[request.entry.tid, request.entry.start_ns] = boot_ns(), refusal
        if len(self._last) > MAX_CALLERS:
            del self._last[next(iter(self._last))]

    def repeat(self, request: Request) -> Verdict:
        """Return the refusal for a caller that was refused before.

        It repeats the cause, because ``explain`` shows the last refusal.
        """
        at_ns, first = self._last.get((request.entry.tid, request.entry.start_ns), (None, None))
        reported = at_ns is not None and boot_ns() - at_ns < REPORT_AGAIN_NS
        self.record(request, first if reported else None)
        if reported and first is not None:
            refusal = request.refuse(first.source, first.reason, first.remedy)  # this disk may have another rule
            return replace(
                refusal,
                blocking=first.blocking,
                veto=first.veto,
                needs_rebuild=first.needs_rebuild,
                shown_to_caller=True,
            )
        reason = "this command was refused before, so what it has read of the group may be out of date"
        return replace(request.refuse(Source.POLICY, reason, "run it again"), shown_to_caller=reported)
