# SPDX-License-Identifier: GPL-2.0-or-later
"""Report the disks that the revoker has cut off, and restore them once that is safe.

This node must have a session again: a boot that was taken over gets none, and then only a reboot helps. The last use
here must be over too, because what an old use still has in memory must never be written. Once nobody has a device open,
the kernel has dropped its cached blocks (blkdev_flush_mapping(), block/bdev.c). Its leases are released then.

A deleted SCSI disk is scanned for, an NVMe controller is connected, and multipathd gives a map its table. An older
revoker has only set its disks offline, and those are set running. What enforcerd has cut off after an eviction or a
takeover is restored in the same way, but needs no session.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path

from enforcer.daemon.base.ticks import tick
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.usage.idle_check import is_claimed
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.node import removals
from enforcer.node.identity import read_session
from enforcer.node.removals import Kind, Removal
from enforcer.node.run_files import read_deadline, read_heartbeat
from enforcer.storage import caches, read_only
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
EVERY_S = 1.0
CLAIM_WAIT = WaitPolicy(5.0)
CACHES_WAIT = WaitPolicy(8.0)
RESTORE_WAIT = WaitPolicy(15.0)
RETRY_NS, MAX_TRIES = 10_000_000_000, 60  # for a path that is down: as long as the kernel tries to reconnect NVMe
MIN_REMAINING_NS = 1_000_000_000  # of the session, or the revoker would cut again what is just set running


class CutRecovery:
    """Restores disks after a cut.

    ``busy`` reads the kernel's use counts, ``notice`` writes to the audit log, and ``reconfigure`` makes multipathd
    reload its tables.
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
        self._reported_offline: set[str] = set()  # the numbers of devices that stay read-only for that reason
        self._missing: dict[Removal, tuple[int, int]] = {}  # -> tries so far, and the time of the next one

    async def run(self) -> None:
        """Run recovery rounds forever."""
        while True:
            await tick(EVERY_S)
            try:
                await self.run_once()
            except Exception:
                log.exception("recovery from the cut failed; retrying")

    async def run_once(self) -> None:
        """Run one round: report new cuts, and restore what may be restored."""
        beat = read_heartbeat(self._run_dir)
        cut = frozenset(beat.cut) if beat is not None else frozenset()
        if new := sorted(cut - self._cut):
            self._notice("cut", f"{', '.join(new)} cut off: this node's session was not renewed", {"disks": new})
        self._cut = cut
        by_resources: dict[tuple[ResourceId, ...], list[Removal]] = {}
        for removal in removals.read_removals(self._run_dir):
            by_resources.setdefault(self._affected_resources(removal), []).append(removal)
        offline = cut - {removal.name for removed in by_resources.values() for removal in removed}
        due = [removal for removal, (_, at_ns) in self._missing.items() if at_ns <= boot_ns()]
        await asyncio.gather(
            *map(self._put_online, sorted(offline) if offline and self._has_live_session() else ()),
            *(self._restore(place, removed) for place, removed in by_resources.items() if self._may_restore(*removed)),
            *map(self._reattach, filter(self._may_restore, due)),
        )

    def _may_restore(self, *removed: Removal) -> bool:
        return all(removal.evicted for removal in removed) or self._has_live_session()

    def _affected_resources(self, removal: Removal) -> tuple[ResourceId, ...]:
        """Return the resources that must be unused before a removal is undone.

        A read-only partition need not wait for the others.
        """
        flagged = (
            each
            for each in self._devices_on(removal.luns)
            if (Kind.WRITING, str(each.dev)) == (removal.kind, removal.address)
        )
        return next((each.resources for each in flagged), tuple(map(ResourceId, removal.luns)))

    async def _restore(self, place: tuple[ResourceId, ...], removed: list[Removal]) -> None:
        on_luns = self._devices_on(resource.lun for resource in place)
        devices_above = [
            each for each in on_luns if any(whole in place for r in each.resources for whole in r.with_ancestors())
        ]
        tables = [removal for removal in removed if removal.kind is Kind.TABLE]
        flags = {removal.address for removal in removed if removal.kind is Kind.WRITING}
        if not await self._are_unused(devices_above) or (
            (tables or flags) and not await self._discard_caches(devices_above)
        ):
            return
        if not self._may_restore(*removed):
            return
        for device in (each for each in devices_above if str(each.dev) in flags):  # another may have got the number
            if not await asyncio.to_thread(self._make_writable, device.dev):
                if str(device.dev) not in self._reported_offline:
                    log.warning("%s stays read-only until its disk is online", device.name)
                self._reported_offline.add(str(device.dev))
                return
        self._reported_offline -= flags
        for removal in tables:  # first, so that multipathd may take the paths as they come
            removals.delete_removal(self._run_dir, removal)
        deleted = (each for each in removed if each.kind in (Kind.DISK, Kind.CONTROLLER) and each.address)
        await asyncio.gather(*map(self._reattach, deleted))
        for removal in removed:
            removals.delete_removal(self._run_dir, removal)
        if tables:
            self._reconfigure()
        names = sorted({removal.name for removal in removed})
        message = f"the cut of {', '.join(names)} is over: nothing uses the LUN here"
        if not all(removal.address for removal in removed):
            message += "; its NVMe controllers need a key, so connect them again yourself"
        self._notice("cut-over", message, {"disks": names})

    def _make_writable(self, dev: DevNum) -> bool:
        """Clear a device's read-only flag. False if its disk is offline, and cannot be opened yet (sd_open in sd.c)."""
        try:
            read_only.set_read_only(self._disks, dev, read_only=False)
        except FileNotFoundError:
            pass
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            return not self._disks.exists(dev)  # a deleted device has no flag left
        return True

    async def _reattach(self, removal: Removal) -> None:
        """Try to get a disk or a controller back. A path that is down must not keep the others cut."""
        tries = self._missing.pop(removal, (0, 0))[0] + 1
        try:
            await self._disks.ask(RESTORE_WAIT, removal.address, partial(_reattach_device, self._disks.root, removal))
        except OSError as error:  # also TimeoutError, which says nothing
            if tries < MAX_TRIES:
                self._missing[removal] = tries, boot_ns() + RETRY_NS
            if tries in (1, MAX_TRIES):
                then = "it is tried again" if tries < MAX_TRIES else "it is given up"
                log.warning("%s does not come back (%s); %s", removal.address, str(error) or "no answer", then)

    async def _discard_caches(self, devices_above: list[Device]) -> bool:
        """Drop the caches, so that dirty pages fail at the error table. False after a timeout.

        A map keeps them past a close while a partition of it is open.
        """
        for device in reversed(devices_above):
            try:
                await self._disks.ask(CACHES_WAIT, device.dev, partial(self._drop_caches, device.dev))
            except TimeoutError:
                return False
        return True

    def _drop_caches(self, dev: DevNum) -> None:
        with contextlib.suppress(OSError):
            caches.flush_and_drop(self._disks, dev)

    async def _put_online(self, name: str) -> None:
        disk = next((k.device for k in self._devices.known.values() if k.device.name == name), None)
        if disk is None or not self._is_offline(name):
            return
        devices_above = self._devices_on(r.lun for r in disk.resources)
        # A disk may take long to check.
        if devices_above and await self._are_unused(devices_above) and self._has_live_session():
            await asyncio.to_thread(self._set_running, name)
            self._notice("cut-over", f"{name} is set running again: nothing uses it here", {"disks": [name]})

    def _has_live_session(self) -> bool:
        try:
            deadline = read_deadline(self._run_dir)
        except (OSError, ValueError):
            return False
        lives = deadline is not None and deadline.stop_ns > boot_ns() + MIN_REMAINING_NS
        return lives and read_session(self._run_dir)[0] is not None

    async def _are_unused(self, devices_above: list[Device]) -> bool:
        """True if nobody on this node has one of these devices open. Uncertainty counts as a use."""
        if any(self._busy(device.dev) for device in devices_above):
            return False
        try:
            found = await self._disks.process_scanner.scan()
            used = [(device.dev, found[device.dev]) for device in devices_above if device.dev in found]
            if any([await asyncio.to_thread(self._devices.uses.describe_use, dev, use) for dev, use in used]):
                return False
            # By what /proc does not show.
            for device in (each for each in devices_above if self._disks.exists(each.dev)):
                if await self._disks.ask(
                    CLAIM_WAIT, device.dev, partial(is_claimed, self._devices, self._disks, device.dev)
                ):
                    return False
        except TimeoutError:
            return False
        return not any(self._busy(device.dev) for device in devices_above)

    def _devices_on(self, luns: Iterable[str]) -> list[Device]:
        """All devices on these LUNs, also deleted ones that are still open."""
        return [device for lun in luns for device in self._devices.catalogue.on_lun(lun)]

    def _is_offline(self, name: str) -> bool:
        try:
            return (self._disks.root / "sys/block" / name / "device/state").read_text().strip() == "offline"
        except OSError:
            return False

    def _set_running(self, name: str) -> None:
        """Set a SCSI disk running.

        The kernel rescans the disk, which may be slow (store_state_field, drivers/scsi/scsi_sysfs.c).
        """
        (self._disks.root / "sys/block" / name / "device/state").write_text("running\n")


def _reattach_device(root: Path, removal: Removal) -> None:
    """Scan for the disk, or connect the controller. It waits for the storage. Raises OSError."""
    if removal.kind is Kind.DISK:
        host, *place = removal.address.split(":")
        with contextlib.suppress(FileNotFoundError):  # its session was ended, and the next login scans by itself
            _write(root / f"sys/class/scsi_host/host{host}/scan", " ".join(place))
        return
    try:
        _write(root / "dev/nvme-fabrics", removal.address)
    except OSError as error:
        if error.errno != errno.EALREADY:
            raise


def _write(file: Path, line: str) -> None:
    descriptor = os.open(file, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(descriptor, f"{line}\n".encode())
    finally:
        os.close(descriptor)
