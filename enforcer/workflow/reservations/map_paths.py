# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps unregistered paths out of a writer's multipath map.

multipathd uses a path as soon as it is back. If the path is not registered, its first write aborts the filesystem. So a
path that is dead at the grant leaves the map. Each way back is a table load, which the gate holds while the path is
registered. In no table the path cannot write, so it does no harm if this node has been evicted meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection
from pathlib import Path

from enforcer.linux import atomic_file
from enforcer.model.errors import EnforcerError
from enforcer.model.reservation import Kind
from enforcer.model.resource import Device, DevNum
from enforcer.model.roster import Member, Role
from enforcer.storage import dmtable
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.multipathd import MultipathdSocket
from enforcer.storage.paths import is_down
from enforcer.storage.reservations import key_of_node, same_node
from enforcer.workflow.reservations.joining import DEPOSED, foreign
from enforcer.workflow.reservations.lun_ports import MOVE_S, LunPorts, why
from enforcer.workflow.reservations.membership import Membership

FILE = "withheld-paths"  # in the run directory, a line each: LUN, disk. multipathd has forgotten them.
LOADED_S = 0.5  # from the verdict on a table until the kernel has it


class MapPaths:
    """``used(dev)``: something here may write through this very device."""

    def __init__(
        self, disks: DiskAccess, multipathd: MultipathdSocket, run_dir: Path, used: Callable[[DevNum], bool]
    ) -> None:
        self._disks, self._multipathd, self._file, self._used = disks, multipathd, run_dir / FILE, used
        self.withheld: set[tuple[str, str]] = set()
        self._soon: set[asyncio.Task[None]] = set()
        with contextlib.suppress(OSError, ValueError):
            self.withheld = {line.partition(" ")[::2] for line in self._file.read_text().splitlines()}

    async def withhold(self, member: Membership) -> str:
        """Take the unregistered paths out of a writer's map. Says why one is still there, or "".

        The caller must not hold the member's lock: multipathd loads a table for this, and the gate asks about that.
        """
        entry, ports = member.entry, member.ports
        if entry is None or entry.role is not Role.WRITER or ports.nvme or not ports.maps():
            return ""
        try:
            mapped = await self._mapped(ports)
            unsure = [path for path in ports.paths() if path.dev in mapped - member.registered]
            found = await asyncio.gather(*(_is_registered(member, entry, path.dev) for path in unsure))
            unregistered = [path for path, registered in zip(unsure, found, strict=True) if not registered]
            if unregistered and mapped.isdisjoint(member.registered):
                return "no path of its map is registered"
            for path in unregistered:
                self._note(self.withheld | {(ports.lun, path.name)})
                await self._multipathd.ask(f"del path {path.name}", MOVE_S)
                if path.dev in await self._mapped(ports):
                    return f"multipathd keeps {path.name} in the map, and that path cannot be registered"
        except OSError as error:
            return f"a path that cannot be registered is still in its map: {why(error)}"
        return ""

    async def offer(self, ports: LunPorts) -> None:
        """Give multipathd the withheld paths that answer again. Raises nothing."""
        paths = {path.name: path for path in ports.paths()}
        for withheld in sorted(each for each in self.withheld if each[0] == ports.lun):
            with contextlib.suppress(OSError):
                if path := paths.get(withheld[1]):
                    await ports.by(path.dev, lambda port: port.report())
                    await self._multipathd.ask(f"add path {path.name}", MOVE_S)
                if path is None or not ports.maps() or path.dev in await self._mapped(ports):
                    self._note(self.withheld - {withheld})

    async def admit(self, member: Membership, mapped: DevNum | None, paths: Collection[Device]) -> str:
        """Register the paths that a table brings into a map. Says why the table must be refused, or ""."""
        ports = member.ports
        try:
            live = await asyncio.to_thread(self._paths_of, mapped, dmtable.targets_of) if mapped else set()
            new = [path for path in paths if path.dev not in live]
            if ports.nvme or not new:
                return ""
            if member.joining:
                async with member.lock:
                    pass
            entry = await _entry(member)
            if entry is None or entry.role is Role.IDLE or (entry.deposed and not member.in_use()):
                return ""
            if entry.deposed:
                return DEPOSED
            for path in new:
                if reason := await self._admit(member, entry, path):
                    return f"{path.name}: {reason}"
        except (OSError, EnforcerError) as error:
            return f"a new path cannot be registered: {why(error)}"
        return ""

    async def _admit(self, member: Membership, entry: Member, path: Device) -> str:
        ports, key, admitted = member.ports, entry.key, path.dev in member.registered
        member.registered.discard(path.dev)
        try:
            before = await ports.by(path.dev, lambda port: port.report())
        except OSError as error:
            if not is_down(error) or (ports.lun, path.name) not in self.withheld:
                raise
            # Each reconfiguration finds the dead path again. A refusal would keep the live ones out, too.
            self._soon.add(task := asyncio.create_task(self._withhold_soon(member)))
            task.add_done_callback(self._soon.discard)
            return ""
        if not before.type:
            return ""  # it has vanished; the watch raises the alarm
        if not before.held_by(key):
            return DEPOSED
        # An older registration may be all that holds the reservation, so no doubt must remove it.
        older = await ports.rekey(path.dev, key, key)
        if older and (admitted or before.type != Kind.WEAR):
            member.registered.add(path.dev)
            return ""
        if not older and (before.type == Kind.WE or self._used(path.dev)):
            return "it cannot be registered while the LUN is in use without a map"
        if (ports.lun, path.name) in self.withheld:  # it may get a key now, so it must not pass as dead again
            self._note(self.withheld - {(ports.lun, path.name)})
        persist, undo = (await ports.abilities()).can_persist, not older
        try:
            if not older and not foreign(before):
                await ports.by(path.dev, lambda port: port.register(key, persist=persist))
            elif not older and not await ports.rekey(path.dev, 0, key):
                return "it has a key that may be another program's"
            # If nobody has preempted the key until now, a later preemption removes this registration too.
            after = await ports.by(path.dev, lambda port: port.report())
            undo = not after.held_by(key) or (
                after.type == Kind.WEAR and (await member.read()).member(member.me) != entry
            )
            if not undo:
                member.registered.add(path.dev)
            return DEPOSED if undo else ""
        finally:
            if undo and path.dev not in member.registered:  # a join may have registered it meanwhile
                with contextlib.suppress(OSError):  # the key goes when this node leaves the LUN
                    await ports.rekey(path.dev, key, 0)

    async def _withhold_soon(self, member: Membership) -> None:
        """If this fails, the watch tries again."""
        await asyncio.sleep(LOADED_S)
        await self.withhold(member)

    async def _mapped(self, ports: LunPorts) -> set[DevNum]:
        maps = [each.dev for each in ports.maps()]
        return await asyncio.to_thread(lambda: {p for dev in maps for p in self._paths_of(dev, dmtable.all_targets)})

    def _paths_of(
        self, mapped: DevNum, read: Callable[[DiskAccess, DevNum], tuple[dmtable.DmTarget, ...]]
    ) -> set[DevNum]:
        table = dmtable.DmTable("", "", mapped, read(self._disks, mapped))
        return {lower.dev for lower in dmtable.lower_devices(table) if lower.dev is not None}

    def _note(self, withheld: set[tuple[str, str]]) -> None:
        """Raises OSError."""
        atomic_file.write(self._file, "".join(f"{lun} {disk}\n" for lun, disk in sorted(withheld)))
        self.withheld = withheld


async def _entry(member: Membership) -> Member | None:
    """This boot's entry. The store is not asked if the storage has no key of this node. Raises StoreUnavailable."""
    if member.known or member.role is Role.WRITER or not member.in_use():
        return member.entry
    node = key_of_node(member.me[0])
    with contextlib.suppress(OSError):
        if not any(same_node(key, node) for key in (await member.ports.report()).keys):
            return None
    return (await member.read()).member(member.me)


async def _is_registered(member: Membership, entry: Member, path: DevNum) -> bool:
    """A path can change its key to the same one only if it has that."""
    with contextlib.suppress(OSError):
        if await member.ports.rekey(path, entry.key, entry.key):
            member.registered.add(path)
    return path in member.registered
