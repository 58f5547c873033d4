# SPDX-License-Identifier: GPL-2.0-or-later
"""Decide which stacks are outdated, and when that ends. No other part changes the list.

It learns of other nodes' leases from each read of the store and from each refusal. It does not wait for the scan of
processes, because the other node may release its lease meanwhile.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.guard.guard_leases import GuardLeaseState, most_specific
from enforcer.daemon.devices.outdated_stacks import OutdatedLayer, OutdatedStacks
from enforcer.kernel import abi
from enforcer.kernel.tables import Tables
from enforcer.model.disks.resource import Device, DevNum, Mode, ResourceId
from enforcer.model.disks.volumes import is_change, volume_name
from enforcer.model.lease import TAKEN_OVER, Claim, HeldLease, Holder, Lease
from enforcer.model.request_clock import own_timeouts
from enforcer.storage import gate_questions
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.usage.running_stacks import (
    RunningStack,
    RunningStackKind,
    find_filesystem,
    find_stacked_driver,
    zfs_pools,
)
from enforcer.stores.exclusion import excludes
from enforcer.stores.interface import StoreReader
from enforcer.stores.rebuilding import is_unheard
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_SCAN_WAIT = WaitPolicy(4.0, max_threads=4, step="the stacks that run without a lease")


class OutdatedWatch:
    """Maintains the list of outdated stacks.

    All methods run on the daemon's loop. ``notice(kind, message, facts)`` writes to the audit log.
    """

    def __init__(
        self,
        stacks: OutdatedStacks,
        devices: Devices,
        tables: Tables,
        disks: DiskAccess,
        me: Holder,
        notice: Callable[[str, str, Mapping[str, object]], None],
    ) -> None:
        self._stacks = stacks
        self._devices = devices
        self._tables = tables
        self._disks = disks
        self._me = me
        self._notice = notice
        self._last_leases: tuple[HeldLease, ...] = ()
        self._handled: set[tuple[ResourceId, int]] = set()  # the leases of that check, by their tokens

    async def on_snapshot(self, snapshot: StoreReader) -> None:
        """Check the new leases of a round.

        A stack that starts beside an old lease is found by its refusal.
        """
        self.forget_stopped()
        leases = await snapshot.leases()
        if leases != self._last_leases:
            theirs = {(x.lease.resource, x.lease.token): x.lease for x in leases if self._may_have_written(x)}
            if await self._mark_outdated([lease for key, lease in theirs.items() if key not in self._handled], ()):
                self._last_leases, self._handled = leases, set(theirs)

    async def on_refusal(self, device: Device, blocking: Iterable[HeldLease]) -> None:
        """Check the leases that blocked a device. They may cover its sectors under another name."""
        theirs = [held.lease for held in blocking if self._may_have_written(held)]
        above = (each.dev for each in self._devices.catalogue.above(device.dev))
        with own_timeouts():  # the refusal stands without an answer
            await self._mark_outdated(theirs, (device.dev, *device.below, *above))

    def forget_stopped(self) -> OutdatedStacks:
        """Forget what has been stopped, and return the rest. Call it before each decision. Raises KernelError."""
        if self._stacks:
            stopped = [layer for layer in self._stacks if not self._is_running(layer)]
            self._update([], stopped)
            for layer in stopped:
                self._report("outdated-over", f"{layer.running} was outdated, and has been stopped", layer)
        return self._stacks

    def _may_have_written(self, held: HeldLease) -> bool:
        """Return True if another node may have written under this lease.

        A holder that is proven silent may have been so before the stack started. One that is only gone counts.
        """
        lease, me = held.lease, self._me
        is_own = lease.holder.node == me.node or lease.holder.boot_id in (me.boot_id, *(me.after or ()))
        writes = lease.mode is not Mode.PR and not is_change(lease.resource) and not is_unheard(lease)
        return writes and not is_own and held.liveness not in TAKEN_OVER

    async def _mark_outdated(self, theirs: Collection[Lease], also: Iterable[DevNum]) -> bool:
        """Mark all that runs on the sectors of these leases. False if something could not be examined."""
        near = {dev: list(theirs) for dev in also}
        async for lease in in_batches(theirs):
            for dev in self._devices.catalogue.overlapping(lease.resource):
                near.setdefault(dev, []).append(lease)
        suspects = [
            dev async for dev in in_batches(near) if self._foreign_holder(dev, near[dev]) and self._may_run(dev)
        ]
        listed = {dev for layer in self.forget_stopped() for dev in layer.running.devices} if suspects else set()
        if not (suspects := [dev for dev in suspects if dev not in listed]):  # a conflict refuses in each round
            return True
        found_ns = boot_ns()
        running, complete = await self._running_on(suspects)
        new: dict[RunningStack, OutdatedLayer] = {}
        for dev, each in running:
            is_listed = any((x.running.kind, x.running.devices) == (each.kind, each.devices) for x in self._stacks)
            if not is_listed and (holder := self._foreign_holder(dev, near[dev])):  # a lease may have come meanwhile
                device = self._devices.known[dev].device
                of_lvm = each.kind is RunningStackKind.MAP and volume_name(device)
                new[each] = OutdatedLayer(each, holder, found_ns, device.below if of_lvm else ())
        layers = [layer for layer in new.values() if self._is_running(layer)]
        self._update(layers, [])
        for layer in layers:
            log.critical("%s; no new use of it is permitted until it has been stopped", layer)
            self._report("outdated", str(layer), layer)
        return complete

    def _foreign_holder(self, dev: DevNum, theirs: Collection[Lease]) -> str:
        """Name a node whose lease has sectors of a device that this node has no lease for; "" if there is none."""
        known = self._devices.known.get(dev)
        if known is None or not known.guarding.guarded:
            return ""
        extents = dict(known.device.extents)
        unleased = [Claim(r, Mode.EX, extents.get(r, ())) for r in known.device.resources if not self._is_leased(r)]
        return next((lease.holder.node for lease in theirs for claim in unleased if excludes(lease, claim)), "")

    def _is_leased(self, resource: ResourceId) -> bool:
        """Return True if this node has a live lease for writing the resource.

        A grant is newer than a list from the store that shows another holder.
        """
        guard_leases = self._devices.table.leases
        held = most_specific(guard_leases, resource)
        return (
            held is not None and guard_leases[held].state is GuardLeaseState.LIVE and not guard_leases[held].read_only
        )

    def _may_run(self, dev: DevNum) -> bool:
        """Return True if a device or one below it may have a use that is no reader. It reads no disk."""
        uses, device = self._devices.uses, self._devices.known[dev].device
        used = any(uses.older.may_write(each) or uses.in_use(each) for each in (dev, *device.below))
        return (used or bool(device.in_use)) and self._tables.readers.get(dev.to_kernel()) is None

    async def _running_on(self, suspects: Collection[DevNum]) -> tuple[list[tuple[DevNum, RunningStack]], bool]:
        """Return what runs on each device, and whether all devices have answered."""
        disks, known = self._disks, self._devices.known
        found: list[tuple[DevNum, RunningStack]] = []
        complete = True
        for device in [known[dev].device for dev in suspects if dev in known]:
            try:
                layers = await disks.ask(
                    _SCAN_WAIT, device.dev, partial(self._examine, device, self._seems_mounted(device))
                )
                found += [(device.dev, layer) for layer in layers if layer is not None]
            except (OSError, EnforcerError) as error:
                log.info("cannot determine what runs on %s: %s", device.name, str(error) or "no answer")
                complete = False
        try:
            pools = await disks.ask(_SCAN_WAIT, RunningStackKind.ZFS, lambda: zfs_pools(disks, disks.zfs.configs()))
        except (OSError, ValueError) as error:
            log.info("cannot determine which pools ZFS runs: %s", str(error) or "no answer")
            return found, False
        return found + [(dev, pool) for pool in pools for dev in pool.devices if dev in suspects], complete

    def _examine(self, device: Device, seems_mounted: bool) -> tuple[RunningStack | None, ...]:
        return find_stacked_driver(self._disks, device), find_filesystem(
            self._disks.root, device, seems_mounted=seems_mounted
        )

    def _seems_mounted(self, device: Device) -> bool:
        """Return True if the device appears to be mounted.

        btrfs claims its members before it has a verdict, so a counted claim needs a superblock too.
        """
        writers = self._tables.writers.get(device.dev.to_kernel())
        return bool(writers.super) if writers is not None and writers.mount_file else device.used_by_mount

    def _mounted_ns(self, dev: DevNum) -> int:
        """Return the boot clock at which a mount has claimed the device under the gate, or 0."""
        writers = self._tables.writers.get(dev.to_kernel())
        use = self._tables.uses.get(writers.mount_file) if writers is not None and writers.mount_file else None
        return int(use.since_ns) if use is not None else 0

    def _is_running(self, layer: OutdatedLayer) -> bool:
        """Return True if an outdated layer is still running.

        A filesystem without signs goes on while its device stays claimed, unless the gate has seen a new mount.
        """
        running, root = layer.running, self._disks.root
        if running.signs:
            return running.is_still_running(root)
        (dev,) = running.devices
        is_claimed = gate_questions.exclusive_owner(root, dev) is gate_questions.ExclusiveOwner.OTHER
        is_unknown = self._disks.exists(dev) and self._disks.is_open(dev) is None
        return (is_claimed or is_unknown) and self._mounted_ns(dev) <= layer.found_ns

    def _update(self, new: Collection[OutdatedLayer], stopped: Collection[OutdatedLayer]) -> None:
        """Change the list, and bring the guard's table into line with it. Raises KernelError."""
        self._stacks.replace([*(layer for layer in self._stacks if layer not in stopped), *new])
        for layer in (*new, *stopped):
            own = layer.running.devices
            above = (each.dev for dev in own for each in self._devices.catalogue.above(dev))
            for known in filter(None, map(self._devices.known.get, {*own, *above, *layer.group_disks})):
                self._devices.classifier.write(known)
        for number in filter(None, (layer.running.superblock for layer in stopped)):
            self._tables.guard.delete(number.to_kernel())
        for layer in self._stacks:
            self._block_superblock(layer.running)

    def _block_superblock(self, running: RunningStack) -> None:
        """Give a btrfs an entry under its own number, by which the kernel judges a further mount and a remount.

        The kernel deletes it with the superblock (bpf/supers.h). It follows the rule of the strictest member.
        """
        if running.superblock is None:
            return
        members = filter(None, map(self._devices.known.get, running.devices))
        rules = (each.guarding for each in members if each.guarding.guarded and not each.guarding.audit)
        if (rule := next(rules, None)) is None:
            self._tables.guard.delete(running.superblock.to_kernel())
        else:
            entry = abi.GuardTableEntry(state=abi.GuardState.FREE, error=-(rule.errno or errno.EBUSY))
            self._tables.guard.put(running.superblock.to_kernel(), entry)

    def _report(self, kind: str, message: str, layer: OutdatedLayer) -> None:
        self._notice(kind, message, {"stack": layer.running.name, "leased_to": layer.holder})
