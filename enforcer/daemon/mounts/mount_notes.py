# SPDX-License-Identifier: GPL-2.0-or-later
"""Writes the mount points to the audit log that the records of mounts lack.

fsconfig(2) is judged before its caller names a mount point, and a mount without the gate is not judged at all.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from enforcer.audit.record import MAX_RESOURCES, event_id
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.kernel.abi import EventKind
from enforcer.kernel.events import KernelEvent
from enforcer.model.disks.resource import Device, DevNum, UseKind
from enforcer.model.intent import Effect, Intent, Verdict
from enforcer.model.mounted import GuardedMount
from enforcer.storage.usage.mount_points import mount_points
from enforcer.storage.usage.running_stacks import device_path

_PAUSE_S = 0.05
_SCAN_AFTER = (1, 2, 4, 8, 16, 32, 64, 128)  # after so many pauses
_FULL_SCAN_AFTER = (4, 128)  # these scans search all processes for the caller's namespace
_MAX_PENDING = 1024


@dataclass(slots=True, eq=False)
class _AwaitedMount:
    intent: Intent
    dev: DevNum
    pauses: int = 0


class MountNotes:
    """Finds missing mount points, and writes them to the audit log.

    All methods run on the daemon's loop. No caller waits for them.
    """

    def __init__(
        self, devices: Catalogue, root: Path, boot_id: str, notice: Callable[[str, str, Mapping[str, object]], None]
    ) -> None:
        self._devices, self._root, self._boot_id, self._notice = devices, root, boot_id, notice
        self._permits: dict[int, Intent] = {}
        self._awaited: dict[int, _AwaitedMount] = {}
        self._reported: dict[DevNum, set[str]] = {}
        self._wake = asyncio.Event()

    def on_verdict(self, intent: Intent, verdict: Verdict) -> None:
        if intent.kind is UseKind.MOUNT and verdict.effect is not Effect.REFUSE:
            self._permits[intent.id] = intent
            if len(self._permits) > _MAX_PENDING:
                del self._permits[next(iter(self._permits))]

    def on_kernel_event(self, event: KernelEvent) -> None:
        if event.kind in (EventKind.UMOUNT, EventKind.SB_GONE):
            self._reported.pop(event.dev, None)
        if event.kind is EventKind.SB_GONE:  # the device's next mount point is that of another mount
            self._awaited = {number: each for number, each in self._awaited.items() if each.dev != event.dev}
        intent = self._permits.pop(event.intent, None) if event.kind is EventKind.MOUNT_DONE else None
        if intent is None or event.error or event.dev not in self._devices.known:
            return
        if intent.target:
            self._reported.setdefault(event.dev, set()).add(intent.target)
        elif len(self._awaited) < _MAX_PENDING:
            self._awaited[intent.id] = _AwaitedMount(intent, event.dev)
            self._wake.set()

    def on_found(self, device: Device, mount: GuardedMount) -> None:
        """Record a filesystem that no daemon has seen being mounted."""
        for target in mount.targets[:1]:
            self._note(device, "was found mounted", target, {"fstype": mount.fstype})

    async def run(self) -> None:
        while True:
            await self._wake.wait()
            while self._awaited:
                await asyncio.sleep(_PAUSE_S)
                await self._scan()
            self._wake.clear()

    async def _scan(self) -> None:
        for each in self._awaited.values():
            each.pauses += 1
        due = [each for each in self._awaited.values() if each.pauses in _SCAN_AFTER]
        places = await asyncio.to_thread(_find_mount_points, self._root, due) if due else {}
        for each in reversed(due):  # the kernel lists the newest mount last
            intent, known = each.intent, self._devices.known.get(each.dev)
            reported = self._reported.get(each.dev, ())
            target = next((place for place in reversed(places[each]) if place not in reported), "")
            if target and known:
                facts = {"event": event_id(self._boot_id, intent.id), "fstype": intent.fstype}
                self._note(known.device, "is mounted", target, facts)
                if intent.id not in self._awaited:  # it was unmounted during this scan
                    del self._reported[each.dev]
            if target or each.pauses == _SCAN_AFTER[-1]:
                self._awaited.pop(intent.id, None)

    def _note(self, device: Device, state: str, target: str, facts: Mapping[str, object]) -> None:
        """Write a mount point to the audit log.

        The note has no key ``device``, because older viewers would count it as a refusal.
        """
        self._reported.setdefault(device.dev, set()).add(target)
        name, resources = device_path(device), [*map(str, device.resources[:MAX_RESOURCES])]
        about = {"source_path": name, "target": target, "resources": resources}
        self._notice("mounted", f"{name} {state} at {target}", {**about, **facts})


def _find_mount_points(root: Path, due: Collection[_AwaitedMount]) -> dict[_AwaitedMount, list[str]]:
    """List the mount points of each device as its caller sees them. The caller itself has usually ended."""
    pids = [1, *(each.intent.caller.pid for each in due)]
    if any(each.pauses in _FULL_SCAN_AFTER for each in due):
        with contextlib.suppress(OSError):
            pids += [int(each.name) for each in (root / "proc").iterdir() if each.name.isdecimal()]
    members: dict[str, int] = {}
    for pid in pids:
        with contextlib.suppress(OSError):
            members.setdefault(str((root / f"proc/{pid}/ns/mnt").readlink()), pid)
    viewers = {each: members.get(f"mnt:[{each.intent.caller.mount_ns}]", 1) for each in due}
    devices = {each.dev for each in due}
    seen = {pid: mount_points(root, devices, pid) for pid in set(viewers.values())}
    return {each: [mount.shown_target for mount in seen[pid].get(each.dev, ())] for each, pid in viewers.items()}
