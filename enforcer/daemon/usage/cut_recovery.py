# SPDX-License-Identifier: GPL-2.0-or-later
"""Disks that the revoker has cut off are told of, and brought back once that can harm nobody.

Not before this node has a session again: a boot that was taken over gets none, and then only a reboot helps. And not
before the last use here is over: what an old use still has in memory must never be written. Once nobody has a device
open, the kernel has dropped its cached blocks (blkdev_flush_mapping(), block/bdev.c). Its leases are given back then.

A deleted SCSI disk is scanned for, an NVMe controller is connected, and multipathd gives a map its table. An older
revoker has only set its disks offline, and those are set running. What enforcerd has cut off after an eviction or a
takeover comes back in the same way, but needs no session.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path

from enforcer.daemon.base.ticks import tick
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.returns import ask_for
from enforcer.daemon.usage.idle_check import claimed
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.node import removals
from enforcer.node.files import read_beat, read_deadline
from enforcer.node.identity import read_session
from enforcer.node.removals import Kind, Removal
from enforcer.storage import caches, read_only
from enforcer.storage.disk_access import DiskAccess, Patience
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
EVERY_S = 1.0
CLAIM = Patience(5.0)
CACHES = Patience(8.0)
RETURN = Patience(15.0)
AGAIN_NS, TRIES = 10_000_000_000, 60  # for a path that is down: as long as the kernel tries to reconnect NVMe
LEFT_NS = 1_000_000_000  # of the session, or the revoker would cut again what is just set running


class WayBack:
    """``busy``: the kernel's counts of uses; ``notice``: a line in the audit log.

    ``reconfigure`` has multipathd load its tables anew.
    """

    def __init__(
        self,
        devices: Devices,
        disks: DiskAccess,
        run_dir: Path,
        *,
        busy: Callable[[DevNum], bool],
        notice: Callable[[str, str, Mapping[str, object]], None],
        reconfigure: Callable[[], None],
    ) -> None:
        self._devices, self._disks, self._run_dir, self._busy, self._notice = devices, disks, run_dir, busy, notice
        self._reconfigure = reconfigure
        self._cut: frozenset[str] = frozenset()
        self._missing: dict[Removal, tuple[int, int]] = {}  # -> tries so far, and the time of the next one

    async def run(self) -> None:
        """For ever."""
        while True:
            await tick(EVERY_S)
            try:
                await self.once()
            except Exception:
                log.exception("recovery from the cut failed; retrying")

    async def once(self) -> None:
        """One look."""
        beat = read_beat(self._run_dir)
        cut = frozenset(beat.cut) if beat is not None else frozenset()
        if new := sorted(cut - self._cut):
            self._notice("cut", f"{', '.join(new)} cut off: this node's session was not renewed", {"disks": new})
        self._cut = cut
        by_place: dict[tuple[ResourceId, ...], list[Removal]] = {}
        for removal in removals.read_removals(self._run_dir):
            by_place.setdefault(self._place(removal), []).append(removal)
        offline = cut - {removal.name for removed in by_place.values() for removal in removed}
        due = [removal for removal, (_, at_ns) in self._missing.items() if at_ns <= boot_ns()]
        await asyncio.gather(
            *map(self._put_online, sorted(offline) if offline and self._session_lives() else ()),
            *(self._bring_back(place, removed) for place, removed in by_place.items() if self._may_return(*removed)),
            *map(self._ask_for, filter(self._may_return, due)),
        )

    def _may_return(self, *removed: Removal) -> bool:
        return all(removal.evicted for removal in removed) or self._session_lives()

    def _place(self, removal: Removal) -> tuple[ResourceId, ...]:
        """Name what must be unused before a removal is undone. A read-only partition need not wait for the others."""
        flagged = (
            each for each in self._on(removal.luns) if (Kind.WRITING, str(each.dev)) == (removal.kind, removal.address)
        )
        return next((each.resources for each in flagged), tuple(map(ResourceId, removal.luns)))

    async def _bring_back(self, place: tuple[ResourceId, ...], removed: list[Removal]) -> None:
        on_luns = self._on(resource.lun for resource in place)
        over = [each for each in on_luns if any(whole in place for r in each.resources for whole in r.wholes())]
        tables = [removal for removal in removed if removal.kind is Kind.TABLE]
        flags = {removal.address for removal in removed if removal.kind is Kind.WRITING}
        if not await self._unused(over) or ((tables or flags) and not await self._emptied(over)):
            return
        if not self._may_return(*removed):
            return
        for device in (each for each in over if str(each.dev) in flags):  # another may have got the number
            with contextlib.suppress(FileNotFoundError):
                await asyncio.to_thread(read_only.set_read_only, self._disks, device.dev, read_only=False)
        for removal in tables:  # first, so that multipathd may take the paths as they come
            removals.forget(self._run_dir, removal)
        deleted = (each for each in removed if each.kind in (Kind.DISK, Kind.CONTROLLER) and each.address)
        await asyncio.gather(*map(self._ask_for, deleted))
        for removal in removed:
            removals.forget(self._run_dir, removal)
        if tables:
            self._reconfigure()
        names = sorted({removal.name for removal in removed})
        sentence = f"the cut of {', '.join(names)} is over: nothing uses the LUN here"
        if not all(removal.address for removal in removed):
            sentence += "; its NVMe controllers need a key, so connect them again yourself"
        self._notice("cut-over", sentence, {"disks": names})

    async def _ask_for(self, removal: Removal) -> None:
        """Try to get a disk or a controller back. A path that is down must not keep the others cut."""
        tries = self._missing.pop(removal, (0, 0))[0] + 1
        try:
            await self._disks.ask(RETURN, removal.address, partial(ask_for, self._disks.root, removal))
        except OSError as error:  # also TimeoutError, which says nothing
            if tries < TRIES:
                self._missing[removal] = tries, boot_ns() + AGAIN_NS
            if tries in (1, TRIES):
                then = "it is tried again" if tries < TRIES else "it is given up"
                log.warning("%s does not come back (%s); %s", removal.address, str(error) or "no answer", then)

    async def _emptied(self, over: list[Device]) -> bool:
        """Let dirty pages fail at the error table. A map keeps them past a close while a partition of it is open."""
        for device in reversed(over):
            try:
                await self._disks.ask(CACHES, device.dev, partial(self._drop_caches, device.dev))
            except TimeoutError:
                return False
        return True

    def _drop_caches(self, dev: DevNum) -> None:
        with contextlib.suppress(OSError):
            caches.drop_caches(self._disks, dev)

    async def _put_online(self, name: str) -> None:
        disk = next((k.device for k in self._devices.known.values() if k.device.name == name), None)
        if disk is None or not self._is_offline(name):
            return
        over = self._on(r.lun for r in disk.resources)
        if over and await self._unused(over) and self._session_lives():  # a disk may take its time to be looked at
            await asyncio.to_thread(self._set_running, name)
            self._notice("cut-over", f"{name} is set running again: nothing uses it here", {"disks": [name]})

    def _session_lives(self) -> bool:
        try:
            deadline = read_deadline(self._run_dir)
        except (OSError, ValueError):
            return False
        lives = deadline is not None and deadline.stop_ns > boot_ns() + LEFT_NS
        return lives and read_session(self._run_dir)[0] is not None

    async def _unused(self, over: list[Device]) -> bool:
        """True if nobody on this node has one of these devices open. A doubt is a use."""
        if any(self._busy(device.dev) for device in over):
            return False
        try:
            found = await self._disks.looks.fresh()
            used = [(device.dev, found[device.dev]) for device in over if device.dev in found]
            if any([await asyncio.to_thread(self._devices.uses.use_of, dev, use) for dev, use in used]):
                return False
            for device in (each for each in over if self._disks.exists(each.dev)):  # by what /proc does not show
                if await self._disks.ask(CLAIM, device.dev, partial(claimed, self._devices, self._disks, device.dev)):
                    return False
        except TimeoutError:
            return False
        return not any(self._busy(device.dev) for device in over)

    def _on(self, luns: Iterable[str]) -> list[Device]:
        """All devices on these LUNs, also deleted ones that are still open."""
        return [device for lun in luns for device in self._devices.catalogue.on_lun(lun)]

    def _is_offline(self, name: str) -> bool:
        try:
            return (self._disks.root / "sys/block" / name / "device/state").read_text().strip() == "offline"
        except OSError:
            return False

    def _set_running(self, name: str) -> None:
        """drivers/scsi/scsi_sysfs.c, store_state_field; it looks at the disk anew, which may take its time."""
        (self._disks.root / "sys/block" / name / "device/state").write_text("running\n")
