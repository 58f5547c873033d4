# SPDX-License-Identifier: GPL-2.0-or-later
"""Syncs and stops a filesystem that has outlived its agent's stop, when Pacemaker leaves this node.

Until then, this node's list of uses keeps the others from starting the resource, and a container may go on with its
copy of the mount. The list goes with Pacemaker. ``cluster/pacemaker/leftover_notes.py`` says how the others wait then.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Protocol

from enforcer.cluster.pacemaker.leftover_notes import SYNC_S
from enforcer.cluster.pacemaker.leftovers import ManagedFilesystems, ResourceStatus
from enforcer.cluster.pacemaker.node_uses import NodeAttribute, encode
from enforcer.daemon.base.ticks import next_tick, wait_until
from enforcer.daemon.devices.devices import Devices
from enforcer.kernel.abi import EventKind
from enforcer.kernel.events import KernelEvent
from enforcer.model.deadlines import ROUND_S
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.findings import Finding, finding

log = logging.getLogger(__name__)
_UMOUNT_S = 0.1  # most filesystems have gone by then, and need no query to Pacemaker
_LEAVING_S = 0.1  # between two checks while Pacemaker shuts down
_POLL_S = 1.0
_ANSWER_S = 2.0
_REPUBLISH_S = 30.0  # a note may get lost


class Stopper(Protocol):
    """The part of ``UseStopper`` that is needed here."""

    def is_used(self, dev: DevNum) -> bool: ...

    async def stop(self, lost: Collection[Device], leased_luns: Collection[str], why: str) -> list[Device]: ...


@dataclass(frozen=True, slots=True)
class LeftoverIo:
    """The I/O of :class:`LeftoverWatch`."""

    read: Callable[[], Awaitable[ManagedFilesystems | None]]  # at Pacemaker; None without an answer
    last_read: Callable[[], Awaitable[ManagedFilesystems | None]]
    controller_runs: Callable[[], bool]
    left_alone: Callable[[Collection[str], str], Collection[str]]  # of these resources, on this node
    unmounted: Callable[[], Awaitable[set[DevNum]]]  # the kernel has these open, and the host has no mount of them
    sync: Callable[[list[DevNum]], None]
    notes: NodeAttribute


class LeftoverWatch:
    """Watches for filesystems that outlive the stop of their resource.

    All methods run on the daemon's loop. ``notice(kind, sentence, facts)`` writes to the audit log.
    """

    def __init__(
        self,
        io: LeftoverIo,
        devices: Devices,
        stopper: Stopper,
        notice: Callable[[str, str, Mapping[str, object]], None],
    ) -> None:
        self._io, self._devices, self._stopper, self._notice = io, devices, stopper, notice
        self._suspects: dict[DevNum, float] = {}  # still in use after an umount -> when that was, by the loop's clock
        self._unmounted: set[DevNum] = set()
        self._left_alone: set[DevNum] = set()  # suspects that the host has mounted, and that Pacemaker leaves alone
        self._is_leaving = False
        self._stopped: dict[DevNum, Finding] = {}
        self._unstoppable: set[DevNum] = set()  # of those: they could not be stopped
        self._published: tuple[str, tuple[str, ...]] = "", ()  # the value, and the nodes that have it
        self._published_s = 0.0
        self._wake = asyncio.Event()

    def on_kernel_event(self, event: KernelEvent) -> None:
        if event.kind is EventKind.UMOUNT and self._is_in_use(event.dev) and self._io.controller_runs():
            self._suspects[event.dev] = asyncio.get_running_loop().time()
            self._wake.set()
        elif event.kind in (EventKind.USE_END, EventKind.SB_GONE):
            self._forget_ended()
            if self._published[0]:
                self._wake.set()

    def is_shut_down(self, dev: DevNum) -> bool:
        """Return True if the filesystem on a device is a leftover that writes no more."""
        return dev in self._stopped and dev not in self._unstoppable

    def _forget_ended(self) -> None:
        self._stopped = {dev: found for dev, found in self._stopped.items() if self._stopper.is_used(dev)}
        self._unstoppable &= self._stopped.keys()

    def findings(self) -> Iterator[Finding]:
        return (found for dev, found in self._stopped.items() if self._stopper.is_used(dev))

    async def run(self) -> None:
        """Check for leftovers in an endless loop, faster while Pacemaker shuts down."""
        while True:
            self._wake.clear()
            try:
                await self.run_once()
            except Exception:
                log.exception("cannot look for filesystems that have outlived their stop; retrying")
            is_calm = self._suspects.keys() <= self._left_alone
            pause_s = ROUND_S if is_calm else _LEAVING_S if self._is_leaving else _POLL_S
            until = next_tick(pause_s)
            await wait_until(until, self._wake)
            if asyncio.get_running_loop().time() < until:
                await asyncio.sleep(_UMOUNT_S)

    async def run_once(self) -> None:
        """Check for leftovers once."""
        await self._find_suspects()
        if not self._suspects:
            await self._publish((), ())
        elif now := await self._read_pacemaker():
            self._is_leaving = now.leaving
            await self._handle_state(now)
        elif not self._io.controller_runs():
            await self._after_exit()

    async def _read_pacemaker(self) -> ManagedFilesystems | None:
        """Read Pacemaker's state, but do not wait for a Pacemaker that has left."""
        read = asyncio.ensure_future(self._io.read())
        try:
            while not read.done() and self._io.controller_runs():
                await asyncio.wait({read}, timeout=_LEAVING_S)
            return read.result() if read.done() else None
        finally:
            read.cancel()

    async def _find_suspects(self) -> None:
        """Scan for devices that are in use without a mount on the host.

        No event reports the umount of a btrfs, or one from before this daemon.
        """
        self._forget_ended()
        unmounted = await self._io.unmounted()
        if new := unmounted - self._unmounted:
            if self._io.controller_runs():
                self._suspects = dict.fromkeys(new, asyncio.get_running_loop().time()) | self._suspects
            else:
                unmounted -= new
        self._unmounted = unmounted
        self._suspects = {dev: at_s for dev, at_s in self._suspects.items() if self._is_in_use(dev)}

    def _is_in_use(self, dev: DevNum) -> bool:
        known = self._devices.known.get(dev)
        is_enforced = known is not None and known.guarding.guarded and not known.guarding.audit
        return is_enforced and dev not in self._stopped and self._stopper.is_used(dev)

    async def _handle_state(self, now: ManagedFilesystems) -> None:
        statuses = {dev: now.by_device[dev][0] for dev in self._suspects if dev in now.by_device}
        stopped = [dev for dev, status in statuses.items() if status is ResourceStatus.STOPPED]
        # Without record-pending, a resource is active until its stop has ended.
        ending = [dev for dev, status in statuses.items() if now.leaving and status is not ResourceStatus.LEFT_ALONE]
        await self._publish({*stopped, *ending}, now.peers)
        if now.leaving and stopped:
            await self._stop(stopped, now)
            await self._publish(set(ending).difference(self._stopped), now.peers)
        recent_s = asyncio.get_running_loop().time() - ROUND_S
        self._left_alone = set()
        for dev in [dev for dev, at_s in self._suspects.items() if at_s < recent_s]:
            stays_mounted = not now.leaving and dev not in self._unmounted
            if dev not in statuses or (stays_mounted and statuses[dev] is ResourceStatus.ACTIVE):
                del self._suspects[dev]
            elif stays_mounted and statuses[dev] is ResourceStatus.LEFT_ALONE:
                self._left_alone.add(dev)  # it may be a bind mount, and a later stop then brings no umount

    async def _after_exit(self) -> None:
        """Stop the leftovers after Pacemaker has left.

        Pacemaker leaves only after it has stopped all that it manages. Otherwise this node is fenced.
        """
        suspects = {dev for dev in self._suspects if self._is_in_use(dev)}
        self._suspects, self._published = {}, ("", ())
        self._is_leaving = False
        if (last := await self._io.last_read()) is None:
            return
        unmounted, ended = await self._io.unmounted(), dict[DevNum, str]()
        for dev in suspects & last.by_device.keys():
            status, resource = last.by_device[dev]
            if status in (ResourceStatus.STOPPING, ResourceStatus.STOPPED) or (
                status is ResourceStatus.ACTIVE and dev in unmounted
            ):
                ended[dev] = resource
        left_alone = await asyncio.to_thread(self._io.left_alone, {*ended.values()}, last.node) if ended else ()
        if due := [dev for dev, resource in ended.items() if resource not in left_alone]:
            await self._stop(due, last)

    async def _stop(self, devices: Collection[DevNum], now: ManagedFilesystems) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SYNC_S):
                await asyncio.to_thread(self._io.sync, list(devices))
        known = self._devices.known
        used = [known[dev].device for dev in devices if self._is_in_use(dev)]
        stacks = {dev: known[dev].device for device in used for dev in (device.dev, *device.below) if dev in known}
        own = _within_one_of(used, stacks.values())
        unstoppable = await self._stopper.stop(own, (), "Pacemaker leaves this node, and its filesystem is still there")
        for device in used:
            resource = now.by_device[device.dev][1]
            message = f"{device.name} has outlived the stop of {resource}, and Pacemaker leaves this node"
            if device in unstoppable:
                self._unstoppable.add(device.dev)
                found = finding("leftover-stopped", device.name, f"{message}; it cannot be stopped", "reset this node")
            else:
                found = finding("leftover-stopped", device.name, f"{message}, so it is synced and shut down")
            self._stopped[device.dev] = found
            log.critical("%s", found.message)
            self._notice("alarm", found.message, {"resources": [*map(str, device.resources)]})

    async def _publish(self, devices: Collection[DevNum], peers: tuple[str, ...]) -> None:
        """Publish these leftovers to the other nodes, or withdraw what was published."""
        known, now_s = self._devices.known, asyncio.get_running_loop().time()
        resources = {resource for dev in devices if dev in known for resource in known[dev].device.resources}
        value = encode("0", resources) if resources else ""
        if not (value or self._published[0]) or (
            (value, peers) == self._published and now_s < self._published_s + _REPUBLISH_S
        ):
            return
        nodes = peers if value else self._published[1]
        self._published, self._published_s = (value, nodes), now_s
        await asyncio.gather(*(self._io.notes.update(value, _ANSWER_S, node=node) for node in nodes))


def _within_one_of(used: Collection[Device], devices: Collection[Device]) -> list[Device]:
    """Select each device for which a single used device has all its resources."""
    having: dict[ResourceId, set[DevNum]] = {}
    for device in used:
        for resource in device.resources:
            having.setdefault(resource, set()).add(device.dev)
    return [x for x in devices if not x.resources or set.intersection(*(having.get(r, set()) for r in x.resources))]
