# SPDX-License-Identifier: GPL-2.0-or-later
"""The refusal of an LVM command: it names the volume, says how to ask for less, and is told once."""

from __future__ import annotations

from dataclasses import replace

from enforcer.daemon.devices.peers.copies import or_a_copy
from enforcer.daemon.lvm.needs import Need
from enforcer.daemon.requests import volume_words
from enforcer.daemon.requests.request import Request
from enforcer.model.disks.volumes import is_change, is_volume
from enforcer.model.intent import Source, Verdict
from enforcer.storage.lvm.commands import Command
from enforcer.util.clock import boot_ns
from enforcer.util.escape import for_terminal

TOLD_AGAIN_NS = 5_000_000_000  # after such a pause, somebody has answered a question or typed a new command
MOST_CALLERS = 256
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


def worded(verdict: Verdict, command: Command, need: Need) -> Verdict:
    """The verdict about a command, in the words of LVM if leases are in the way."""
    used = [held.lease.resource for held in verdict.blocking if is_volume(held.lease.resource)]
    volume = next((name for resource, name in need.volumes.items() if any(map(resource.meets, used))), "")
    if volume_words.all_live(verdict):
        verdict = volume_words.of_change(verdict, need.group, command.name, need.volumes)
    elif verdict.blocking:
        verdict = replace(verdict, reason=f"{need.group}/{volume}".rstrip("/") + f": {verdict.reason}")
    whole = [r for held in verdict.blocking if not is_volume(r := held.lease.resource) and not is_change(r)]
    if whole and not any(r.meets(disk) for r in whole for disk in need.disks | need.missing):
        verdict = replace(verdict, reason=f"{verdict.reason}; {whole[0]} may be the disk that is missing here")
    if used and need.complete and not any(r.meets(disk) for r in used for disk in need.disks):
        first = verdict.remedy or f"end its use on {verdict.blocking[0].lease.holder.node}"
        verdict = replace(verdict, remedy=or_a_copy(first, f"{used[0].lun} or the group here"))
    if not volume or not command.doubt():
        return verdict
    what = "a shell or script of lvm" if command.name == "lvm" else for_terminal(command.doubt(), 80)
    instead = _INSTEAD.get(command.name, _BY_NAME + "{command} {group}/NAME" if command.name.startswith("lv") else "")
    why = f"{what} needs all volumes of {need.group}"
    how = instead.format(command=command.name, group=need.group)
    return replace(verdict, reason=f"{verdict.reason}, because {why}; {how}".removesuffix("; "))


class Refusals:
    """The last refusal of each command. LVM tries every disk several times before it gives up."""

    def __init__(self) -> None:
        self._last: dict[tuple[int, int], tuple[int, Verdict | None]] = {}  # by thread and its start: when, and why

    def note(self, request: Request, refusal: Verdict | None) -> None:
        """This caller is refused now."""
        self._last[request.entry.tid, request.entry.start_ns] = boot_ns(), refusal
        if len(self._last) > MOST_CALLERS:
            del self._last[next(iter(self._last))]

    def again(self, request: Request) -> Verdict:
        """The refusal of a caller that was refused before. It repeats the cause, for ``explain`` shows the last one."""
        at_ns, first = self._last.get((request.entry.tid, request.entry.start_ns), (None, None))
        told = at_ns is not None and boot_ns() - at_ns < TOLD_AGAIN_NS
        self.note(request, first if told else None)
        if told and first is not None:
            refusal = request.refuse(first.source, first.reason, first.remedy)  # this disk may have another rule
            return replace(
                refusal, blocking=first.blocking, veto=first.veto, needs_rebuild=first.needs_rebuild, told=True
            )
        why = "this command was refused before, so what it has read of the group may be out of date"
        return replace(request.refuse(Source.POLICY, why, "run it again"), told=told)
