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
from enforcer.cluster.pacemaker.leftovers import Filesystems, Standing
from enforcer.cluster.pacemaker.node_uses import Attribute, encode
from enforcer.daemon.base.ticks import next_tick, wait_until
from enforcer.daemon.devices.devices import Devices
from enforcer.kernel.abi import EventKind
from enforcer.kernel.events import KernelEvent
from enforcer.model.deadlines import ROUND_S
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.findings import Finding, finding

log = logging.getLogger(__name__)
_UMOUNT_S = 0.1  # most filesystems have gone by then, and need no look at Pacemaker
_LEAVING_S = 0.1  # between two looks while Pacemaker shuts down
_LOOK_S = 1.0
_ANSWER_S = 2.0
_NOTE_AGAIN_S = 30.0  # a note may get lost


class Stopper(Protocol):
    """See ``takeovers/use_stopper.py``."""

    def is_used(self, dev: DevNum) -> bool: ...

    async def stop(self, lost: Collection[Device], leased_luns: Collection[str], why: str) -> list[Device]: ...


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The I/O of :class:`LeftoverWatch`."""

    look: Callable[[], Awaitable[Filesystems | None]]  # at Pacemaker; None without an answer
    last_look: Callable[[], Awaitable[Filesystems | None]]
    controller_runs: Callable[[], bool]
    was_left_alone: Callable[[str, str], bool]  # by resource and node
    unmounted: Callable[[], Awaitable[set[DevNum]]]  # the kernel has these open, and the host has no mount of them
    sync: Callable[[list[DevNum]], None]
    notes: Attribute


class LeftoverWatch:
    """All methods run on the daemon's loop. ``notice(kind, sentence, facts)`` writes to the audit log."""

    def __init__(
        self,
        around: Surroundings,
        devices: Devices,
        stopper: Stopper,
        notice: Callable[[str, str, Mapping[str, object]], None],
    ) -> None:
        self._around, self._devices, self._stopper, self._notice = around, devices, stopper, notice
        self._suspects: dict[DevNum, float] = {}  # still in use after an umount -> when that was, by the loop's clock
        self._unmounted: set[DevNum] = set()
        self._resting: set[DevNum] = set()  # suspects that the host has mounted, and that Pacemaker leaves alone
        self._is_leaving = False
        self._stopped: dict[DevNum, Finding] = {}
        self._going_on: set[DevNum] = set()  # of those: they could not be stopped
        self._noted: tuple[str, tuple[str, ...]] = "", ()  # the value, and the nodes that have it
        self._noted_s = 0.0
        self._wake = asyncio.Event()

    def hear(self, event: KernelEvent) -> None:
        if event.kind is EventKind.UMOUNT and self._is_in_use(event.dev) and self._around.controller_runs():
            self._suspects[event.dev] = asyncio.get_running_loop().time()
            self._wake.set()
        elif event.kind in (EventKind.USE_END, EventKind.SB_GONE):
            self._forget_ended()
            if self._noted[0]:
                self._wake.set()

    def is_shut_down(self, dev: DevNum) -> bool:
        """Tell whether the filesystem on a device is a leftover that writes no more."""
        return dev in self._stopped and dev not in self._going_on

    def _forget_ended(self) -> None:
        self._stopped = {dev: found for dev, found in self._stopped.items() if self._stopper.is_used(dev)}
        self._going_on &= self._stopped.keys()

    def findings(self) -> Iterator[Finding]:
        return (found for dev, found in self._stopped.items() if self._stopper.is_used(dev))

    async def run(self) -> None:
        """For ever."""
        while True:
            self._wake.clear()
            try:
                await self.once()
            except Exception:
                log.exception("cannot look for filesystems that have outlived their stop; retrying")
            is_calm = self._suspects.keys() <= self._resting
            pause_s = ROUND_S if is_calm else _LEAVING_S if self._is_leaving else _LOOK_S
            until = next_tick(pause_s)
            await wait_until(until, self._wake)
            if asyncio.get_running_loop().time() < until:
                await asyncio.sleep(_UMOUNT_S)

    async def once(self) -> None:
        """One look."""
        await self._find_suspects()
        if not self._suspects:
            await self._note((), ())
        elif now := await self._look():
            self._is_leaving = now.leaving
            await self._heed(now)
        elif not self._around.controller_runs():
            await self._after_exit()

    async def _look(self) -> Filesystems | None:
        """Look at Pacemaker, but do not wait for one that has left."""
        look = asyncio.ensure_future(self._around.look())
        try:
            while not look.done() and self._around.controller_runs():
                await asyncio.wait({look}, timeout=_LEAVING_S)
            return look.result() if look.done() else None
        finally:
            look.cancel()

    async def _find_suspects(self) -> None:
        """No event tells of the umount of a btrfs, or of one from before this daemon."""
        self._forget_ended()
        unmounted = await self._around.unmounted()
        if new := unmounted - self._unmounted:
            if self._around.controller_runs():
                self._suspects = dict.fromkeys(new, asyncio.get_running_loop().time()) | self._suspects
            else:
                unmounted -= new
        self._unmounted = unmounted
        self._suspects = {dev: at_s for dev, at_s in self._suspects.items() if self._is_in_use(dev)}

    def _is_in_use(self, dev: DevNum) -> bool:
        known = self._devices.known.get(dev)
        is_enforced = known is not None and known.guarding.guarded and not known.guarding.audit
        return is_enforced and dev not in self._stopped and self._stopper.is_used(dev)

    async def _heed(self, now: Filesystems) -> None:
        standings = {dev: now.by_device[dev][0] for dev in self._suspects if dev in now.by_device}
        stopped = [dev for dev, standing in standings.items() if standing is Standing.STOPPED]
        # Without record-pending, a resource is active until its stop has ended.
        ending = [dev for dev, standing in standings.items() if now.leaving and standing is not Standing.LEFT_ALONE]
        await self._note({*stopped, *ending}, now.peers)
        if now.leaving and stopped:
            await self._stop(stopped, now)
            await self._note(set(ending).difference(self._stopped), now.peers)
        recent_s = asyncio.get_running_loop().time() - ROUND_S
        self._resting = set()
        for dev in [dev for dev, at_s in self._suspects.items() if at_s < recent_s]:
            stays_mounted = not now.leaving and dev not in self._unmounted
            if dev not in standings or (stays_mounted and standings[dev] is Standing.ACTIVE):
                del self._suspects[dev]
            elif stays_mounted and standings[dev] is Standing.LEFT_ALONE:
                self._resting.add(dev)  # it may be a bind mount, and a later stop then brings no umount

    async def _after_exit(self) -> None:
        """Pacemaker leaves only after it has stopped all that it manages. Otherwise this node is fenced."""
        suspects = {dev for dev in self._suspects if self._is_in_use(dev)}
        self._suspects, self._noted = {}, ("", ())
        self._is_leaving = False
        if (last := await self._around.last_look()) is None:
            return
        unmounted, due = await self._around.unmounted(), []
        for dev in suspects & last.by_device.keys():
            standing, resource = last.by_device[dev]
            has_ended = standing in (Standing.STOPPING, Standing.STOPPED) or (
                standing is Standing.ACTIVE and dev in unmounted
            )
            if has_ended and not await asyncio.to_thread(self._around.was_left_alone, resource, last.node):
                due.append(dev)
        if due:
            await self._stop(due, last)

    async def _stop(self, devices: Collection[DevNum], now: Filesystems) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SYNC_S):
                await asyncio.to_thread(self._around.sync, list(devices))
        known = self._devices.known
        used = [known[dev].device for dev in devices if self._is_in_use(dev)]
        stacks = {dev: known[dev].device for device in used for dev in (device.dev, *device.below) if dev in known}
        own = [x for x in stacks.values() if any(set(x.resources) <= set(device.resources) for device in used)]
        going_on = await self._stopper.stop(own, (), "Pacemaker leaves this node, and its filesystem is still there")
        for device in used:
            resource = now.by_device[device.dev][1]
            said = f"{device.name} has outlived the stop of {resource}, and Pacemaker leaves this node"
            if device in going_on:
                self._going_on.add(device.dev)
                found = finding("leftover-stopped", device.name, f"{said}; it cannot be stopped", "reset this node")
            else:
                found = finding("leftover-stopped", device.name, f"{said}, so it is synced and shut down")
            self._stopped[device.dev] = found
            log.critical("%s", found.message)
            self._notice("alarm", found.message, {"resources": [*map(str, device.resources)]})

    async def _note(self, devices: Collection[DevNum], peers: tuple[str, ...]) -> None:
        """Tell the other nodes of these leftovers, or withdraw what they were told."""
        known, now_s = self._devices.known, asyncio.get_running_loop().time()
        resources = {resource for dev in devices if dev in known for resource in known[dev].device.resources}
        value = encode("0", resources) if resources else ""
        if not (value or self._noted[0]) or ((value, peers) == self._noted and now_s < self._noted_s + _NOTE_AGAIN_S):
            return
        nodes = peers if value else self._noted[1]
        self._noted, self._noted_s = (value, nodes), now_s
        await asyncio.gather(*(self._around.notes.update(value, _ANSWER_S, node=node) for node in nodes))
