# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps the note of the stacks that this node has used last.

A stack stays in the note when it stops, as udev would start it again too. So a shutdown or a drain changes nothing.
It goes when another node has used it, or when its disks no longer hold it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from enforcer.boot.fstab import homes
from enforcer.boot.fstab.homes import HomeNote
from enforcer.boot.hold import switch
from enforcer.daemon.base.ticks import tick
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.homes import managers, ranks
from enforcer.daemon.homes.managers import KUBELET, ManagerUndecided, StackManagers
from enforcer.daemon.homes.ranks import IDLE, OPEN, PeerRanks
from enforcer.daemon.homes.stacks import HeldStack, HeldStacks, RunningStacks
from enforcer.daemon.homes.use_index import UseIndex
from enforcer.daemon.homes.users import StackUsers
from enforcer.daemon.leases.leases import Leases
from enforcer.linux.files import atomic_file
from enforcer.model.disks.resource import Device, DevNum, Mode
from enforcer.model.lease import HeldLease, Holder, Lease, NodeRecord

log = logging.getLogger(__name__)
_USER_SCAN_S = 27.0  # between two scans for the services that use a stack; a multiple of the other loops' periods
_MAX_USERS = 32  # of one stack


class HomeTracker:
    """Tracks the stacks whose home is this node.

    All methods run on the daemon's loop. ``records()`` returns the records of all nodes, as the last round has read
    them.
    """

    def __init__(
        self,
        root: Path,
        me: Holder,
        devices: Devices,
        leases: Leases,
        records: Callable[[], Sequence[NodeRecord]],
        stack_managers: StackManagers,
        users: StackUsers,
    ) -> None:
        self._root, self._me, self._devices, self._leases = root, me, devices, leases
        self._records, self._managers, self._users = records, stack_managers, users
        # At once, because the first round would take this node's ranks out of the store.
        self.homes = homes.read(root) if switch.is_on(root) else {}
        self.stacks: dict[str, HeldStack] = {}
        self.given_up: dict[str, str] = {}  # the reasons
        self._written = dict(self.homes)
        self._write_lock = asyncio.Lock()
        self._changed = asyncio.Event()
        self._has_run = asyncio.Event()
        self._last_error = ""
        self._configured: dict[str, str] = {}  # by stack: the manager that names it, or "" if all have said no
        self._running: tuple[object, dict[str, list[Device]]] = None, {}
        self._peers: tuple[object, PeerRanks] = None, PeerRanks((), me)

    def entries(self) -> frozenset[str]:
        """Return the entries that this node publishes."""
        return ranks.entries(self.homes) if self.homes or self.stacks else frozenset()

    def running(self) -> dict[str, list[Device]]:
        """Return the devices of each stack that runs here."""
        if self._running[0] != self._devices.catalogue.changes:
            here = RunningStacks(self._devices.catalogue, self._root)
            found = ((key, here.devices_of(stack)) for key, stack in self.stacks.items())
            self._running = self._devices.catalogue.changes, {key: devices for key, devices in found if devices}
        return self._running[1]

    def change(self, key: str, home: HomeNote | None) -> None:
        """Replace a stack in the note, or forget it."""
        if home != self.homes.get(key):
            self.homes = {**self.homes, key: home} if home else {x: y for x, y in self.homes.items() if x != key}
            self._changed.set()

    def give_up(self, key: str, reason: str) -> None:
        """Forget a stack, and log the reason."""
        if home := self.homes.get(key):
            log.info("this node is no longer the home of %s: %s", home.name, reason)
            self.given_up[key] = reason
            self.change(key, None)

    async def on_snapshot(self, found: HeldStacks) -> None:
        """Take the stacks from a snapshot of the hold, and write the note."""
        before, self.stacks, self._running = self.stacks, found.by_key, (None, {})
        for key, home in self.homes.items():
            if stack := self.stacks.get(key):
                self.change(key, _with_stack_facts(home, stack))
            elif found.would_list(home.disks, was_there=key in before):
                self.give_up(key, "its disks hold it no more, or it is not held")
        self._note_running()
        await self.write()  # first, because a manager or systemd may be slow to answer
        if running := self.running():
            of_pods = await asyncio.to_thread(self._managers.pod_devices)
            await asyncio.gather(*(self._ask_managers(key, of_pods) for key in running))
        self._note_running()
        await self._note_users(recheck=True)
        await self.write()

    async def on_round(self, _reader: object) -> None:
        """Note the running stacks before the round publishes.

        A use may be over before the hold's next snapshot.
        """
        self._note_running()

    async def on_leases(self, leases: Collection[HeldLease]) -> None:
        """Forget the stacks that another node has used since."""
        stopped = self.homes.keys() & self.stacks.keys() - self.running().keys()
        index = UseIndex((each.lease.resource, each) for each in (leases if stopped else ()))
        for key in stopped:
            stack = self.stacks[key]
            if node := self._peer_ranks().later_user(stack, self.homes[key], index.of_stack(stack), {}):
                self.give_up(key, f"{node} has used it last")

    async def keep_written(self) -> None:
        """Write each change, so that no round waits for the disk."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            await self.write()

    async def watch_users(self) -> None:
        """Scan for the users of running stacks periodically.

        An open under a lease asks nobody.
        """
        await self._has_run.wait()
        while True:
            await tick(_USER_SCAN_S)
            await self._note_users(recheck=False)
            await self.write()  # after a failure

    async def write(self) -> None:
        """Write the note if it has changed. A failure is logged once."""
        async with self._write_lock:
            if (now := self.homes) == self._written:
                return
            try:
                text = homes.text(now)
                await asyncio.to_thread(atomic_file.write, self._root / homes.FILE, text, mode=0o644, durable=True)
                self._written, self._last_error = now, ""
            except OSError as error:
                if str(error) != self._last_error:
                    log.error("the next boot will not know which stacks this node has used: %s", error)
                self._last_error = str(error)

    def _peer_ranks(self) -> PeerRanks:
        if (records := self._records()) is not self._peers[0]:
            self._peers = records, PeerRanks(records, self._me)
        return self._peers[1]

    def _note_running(self) -> None:
        for key, devices in self.running().items():
            stack, before = self.stacks[key], self.homes.get(key)
            home, leases = before or HomeNote(stack.name, stack.unit), self._leases_of(stack, devices)
            token = max((lease.token for lease in leases), default=0)
            if leases and (not ranks.is_older_than_lease(leases) or self._is_open(devices)):
                if token != home.token or home.rank < max(token, OPEN + 1):
                    home = home._replace(rank=max(home.rank, self._peer_ranks().rank_above(stack, token)))
            elif not leases and home.rank == IDLE and self._is_open(devices):
                home = home._replace(rank=OPEN)
            elif not leases and before is None:
                continue
            home = home._replace(token=token or home.token, manager=self._manager(key, home, leases))
            self.change(key, _with_stack_facts(home, stack)._replace(boot_id=self._me.boot_id))
            self._has_run.set()

    def _leases_of(self, stack: HeldStack, devices: Sequence[Device]) -> list[Lease]:
        used = stack.resources.union(*(each.resources for each in devices))
        held = filter(None, map(self._leases.get, {whole for each in used for whole in each.with_ancestors()}))
        return [each.lease for each in held if each.state.live and each.lease.mode is not Mode.PR]

    def _is_open(self, devices: Sequence[Device]) -> bool:
        below = {dev for each in devices for dev in each.below}
        return any(self._devices.uses.in_use(each.dev) for each in devices if each.dev not in below)

    def _manager(self, key: str, home: HomeNote, leases: Sequence[Lease]) -> str:
        """Return the manager of a stack, or "".

        The kubelet unmounts a volume before a shutdown, so what was seen of it counts for the whole boot.
        """
        starter = managers.starter_of(leases)
        if starter == KUBELET or (home.manager == KUBELET and home.boot_id == self._me.boot_id):
            return KUBELET
        if key not in self._configured:
            return starter or home.manager
        return self._configured[key] or (starter if not self._managers.can_ask(starter) else "")

    async def _ask_managers(self, key: str, of_pods: set[DevNum]) -> None:
        stack = self.stacks[key]
        devices = {*stack.members, *(each.dev for each in self.running().get(key, ()))}
        if not devices.isdisjoint(of_pods):
            self._configured[key] = KUBELET
            return
        with contextlib.suppress(ManagerUndecided):
            self._configured[key] = await self._managers.manager_of(stack, stack.device)

    async def _note_users(self, *, recheck: bool) -> None:
        """Note the services that use each running stack.

        ``recheck`` also checks whether the known users may still wait.
        """
        running = {key: devices for key, devices in self.running().items() if key in self.homes}
        writers = self._leases.uses.writers() if running else {}
        for key, devices in running.items():
            older = filter(None, (self._devices.uses.older.use(each.dev) for each in devices))
            processes = {each.pid for use in older for each in use.usage.writers}
            processes.update(pid for each in devices for pid in writers.get(each.dev, ()) if pid)
            known = {*home.users} if (home := self.homes.get(key)) else set()
            seen = await asyncio.to_thread(self._users.services, processes) if processes else set()
            if asked := seen | known if recheck else seen - known:
                with contextlib.suppress(OSError):  # systemd does not answer, so the known ones stay
                    users = (known - asked) | await asyncio.to_thread(self._users.deferrable, asked)
                    newest = sorted(users, key=lambda each: (each not in seen, each))[:_MAX_USERS]
                    if home := self.homes.get(key):
                        self.change(key, home._replace(users=tuple(sorted(newest))))


def _with_stack_facts(home: HomeNote, stack: HeldStack) -> HomeNote:
    return home._replace(
        name=stack.name,
        disks=tuple(sorted(map(str, stack.disks))),
        device=stack.device or home.device,
        starts=bool(stack.layers) and not stack.has_line,
        missed=False,
    )
