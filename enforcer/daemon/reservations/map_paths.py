# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps unregistered paths out of a writer's multipath map.

multipathd uses a path as soon as it is back. If the path is not registered, its first write aborts the filesystem. So a
path leaves the map if it is dead at the grant, fails later, or loses its key. Each way back is a table load, which the
gate holds while the path is registered. In no table the path cannot write, so it does no harm if this node has been
evicted meanwhile.

A registered path whose port is inaccessible or in transition keeps its login, and so its key. It stays in the map, so
a switch of the controllers needs nothing of us.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import defaultdict
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path

from enforcer.daemon.reservations.joining import DEPOSED
from enforcer.daemon.reservations.lun_ports import MOVE_S, LunPorts, describe_error
from enforcer.daemon.reservations.membership import Membership
from enforcer.daemon.reservations.table_loads import TableLoads
from enforcer.linux.files import atomic_file
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.request_clock import own_timeouts, remaining_s, wait_s
from enforcer.model.reservations.reservation import ReservationReport, ReservationType
from enforcer.model.reservations.roster import RosterMember, RosterRole
from enforcer.storage import dmtable
from enforcer.storage.commands.transient_errors import PathInaccessible, StorageNotReady, retry_until_ready
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.multipathd import MultipathdSocket
from enforcer.storage.paths import failed_paths, is_down
from enforcer.storage.reservations import key_notes
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
WRITING = (RosterRole.WRITER, RosterRole.BARRED)  # a barred node writes on until the storage refuses it
FILE = key_notes.WITHHELD
_KEYS_FILE = "withheld-keys"  # as that file, with the key that the path had when it failed
_TRANSIENT_S = 1.0  # for a new path that is busy or in transition. multipathd serves no other map meanwhile
LOADED_S = 0.5  # from the verdict on a table until the kernel has it


class MapPaths:
    """Keeps a writer's map to its registered paths.

    ``used(dev)`` is true if something here may write through this very device. ``notice`` writes to the audit log.
    """

    def __init__(
        self,
        disks: DiskAccess,
        multipathd: MultipathdSocket,
        run_dir: Path,
        used: Callable[[DevNum], bool],
        *,
        notice: Callable[[str, str], None],
    ) -> None:
        self._notice = notice
        self._locks = defaultdict[str, asyncio.Lock](asyncio.Lock)  # by LUN: no path is offered while it is taken out
        self._disks, self._multipathd, self._file, self._used = disks, multipathd, run_dir / FILE, used
        self.withheld = key_notes.withheld_paths(run_dir)
        self.loads = TableLoads(disks)
        self._refused: set[tuple[str, str]] = set()  # offered like the withheld ones: a table with them may be refused
        self._tasks: set[asyncio.Task[None]] = set()
        self._keys: dict[tuple[str, str], int] = {}
        with contextlib.suppress(OSError, ValueError):
            rows = map(str.split, (run_dir / _KEYS_FILE).read_text().splitlines())
            self._keys = {(lun, disk): int(key, 16) for lun, disk, key in rows if (lun, disk) in self.withheld}

    async def after_join(self, member: Membership) -> str:
        """Do as :meth:`withhold`, also for a table that has passed the gate before the join, and is loaded after it."""
        unregistered = {path.dev for path in member.ports.paths()} - member.registered
        if member.role in WRITING and not member.ports.nvme and not await self.loads.await_end(unregistered):
            return "a table with an unregistered path is still being loaded into its map"
        return await self.withhold(member)

    async def withhold(self, member: Membership) -> str:
        """Remove the unregistered and the dead paths from a writer's map.

        It returns why an unregistered one stays, or "".

        The caller must not hold the member's lock: multipathd loads a table for this, and the gate asks about that.
        """
        entry, ports = member.entry, member.ports
        if entry is None or entry.role not in WRITING or ports.nvme or not ports.maps():
            return ""
        try:
            mapped = await self._mapped_paths(ports)
            unsure = [path for path in ports.paths() if path.dev in mapped - member.registered]
            answered = await asyncio.gather(*(_probe_key(member, entry, path.dev) for path in unsure))
            if unsure and mapped.isdisjoint(member.registered) and remaining_s():  # the paths may only be slow
                with contextlib.suppress(OSError):
                    member.registered.add(await ports.first_with_key([path.dev for path in unsure], entry.key))
            unregistered = [path for path in unsure if path.dev not in member.registered]
            if unregistered and mapped.isdisjoint(member.registered):
                return f"no path of its map {'is registered' if all(answered) else 'confirms its key'}"
            for path in unregistered:
                if not await self._remove_path(member, path):
                    return f"multipathd keeps {path.name} in the map, and that path cannot be registered"
        except OSError as error:
            return f"a path that cannot be registered is still in its map: {describe_error(error)}"
        with contextlib.suppress(OSError), own_timeouts():  # they had their keys, so they refuse no use
            await self._withhold_dead(member)
        return ""

    async def find_lost_keys(self, member: Membership, report: ReservationReport) -> None:
        """Ask a writer's paths for their key, if the storage lists it more or less often than before. Raises OSError.

        ``report`` shows that its reservation stands.
        """
        entry = member.entry
        paths = [path for path in member.ports.paths() if path.dev in member.registered]
        member.registered &= {path.dev for path in paths}  # the disk of a new login may get the same number
        if entry is None or member.ports.nvme or not member.ports.maps():
            return
        listed = report.listed.count(entry.key)
        if listed == (len(paths) if member.registrations is None else member.registrations):
            return
        asked = (member.ports.rekey(path.dev, entry.key, entry.key) for path in paths)
        answers = await asyncio.gather(*asked, return_exceptions=True)
        lost = [path for path, answer in zip(paths, answers, strict=True) if answer is False]
        if lost and not (await member.ports.report()).held_by(entry.key):
            return  # all keys have gone meanwhile, and the watch raises another alarm
        for path in (path for path in lost if path.dev in member.registered):
            member.registered.remove(path.dev)
            self._report_lost_key(member.lun, path)
        # A path that does not answer may be the one, and its map may not know yet that it is down.
        silent = [path for path, answer in zip(paths, answers, strict=True) if not isinstance(answer, bool)]
        if not silent or (True in answers and all([await self._remove_path(member, path) for path in silent])):
            member.registrations = listed

    async def with_failed_paths(self, members: Collection[Membership]) -> list[Membership]:
        """Pick the members whose map has given a path up. No command goes to the storage."""
        maps = [(member, mapped) for member in members if (mapped := member.ports.maps())]
        return await asyncio.to_thread(lambda: [member for member, mapped in maps if self._failed_paths(mapped)])

    async def _withhold_dead(self, member: Membership) -> None:
        """Remove the dead paths from a writer's map.

        A path that still answers stays: it would be offered and taken out again and again. Raises OSError.
        """
        ports = member.ports
        failed = await asyncio.to_thread(self._failed_paths, ports.maps())
        for path in (path for path in ports.paths() if path.dev in failed):
            if await _is_logged_in(ports, path.dev):
                continue
            failed = await asyncio.to_thread(self._failed_paths, ports.maps())
            if path.dev in failed and (await self._mapped_paths(ports) & member.registered) - failed:
                await self._remove_path(member, path)

    async def _remove_path(self, member: Membership, path: Device) -> bool:
        """Remove a path from its map, and return True if it has left. Raises OSError.

        The last path never leaves.
        """
        ports = member.ports
        async with self._locks[ports.lun]:
            mapped = await self._mapped_paths(ports)
            if path.dev in mapped and len(mapped) > 1:
                if member.entry is not None and path.dev in member.registered:
                    self._keys[ports.lun, path.name] = member.entry.key
                self._save_withheld(self.withheld | {(ports.lun, path.name)})
                await self._multipathd.ask(f"del path {path.name}", wait_s(MOVE_S))
            if path.dev in await self._mapped_paths(ports):
                return False
            member.registered.discard(path.dev)
            return True

    async def _has_kept_key(self, ports: LunPorts, path: Device) -> bool:
        """Return True if a withheld path still has the key that it had when it failed.

        Such a path comes back as if it had never left, so the store is not needed. An eviction removes that key.
        """
        key = self._keys.get((ports.lun, path.name))
        with contextlib.suppress(OSError):
            return key is not None and await ports.rekey(path.dev, key, key)
        return False

    def _failed_paths(self, maps: Collection[Device]) -> set[DevNum]:
        with contextlib.suppress(OSError):
            return {path for each in maps for path in failed_paths(self._disks, each.dev)}
        return set()

    def _report_lost_key(self, lun: str, path: Device) -> None:
        message = f"{lun}: the path {path.name} has lost its key, and carries no write until it is registered again"
        log.critical("%s", message)
        self._notice("alarm", message)

    async def offer(self, ports: LunPorts) -> None:
        """Give multipathd the withheld paths that answer again. Raises nothing."""
        paths = {path.name: path for path in ports.paths()}
        for withheld in sorted(each for each in self.withheld | self._refused if each[0] == ports.lun):
            with contextlib.suppress(OSError):
                if path := paths.get(withheld[1]):
                    await ports.send_by(path.dev, lambda port: port.report())
                async with self._locks[ports.lun]:
                    if path is not None and withheld in self.withheld | self._refused:
                        await self._multipathd.ask(f"add path {path.name}", MOVE_S)
                    if path is None or not ports.maps() or path.dev in await self._mapped_paths(ports):
                        self._refused.discard(withheld)
                        self._save_withheld(self.withheld - {withheld})

    async def admit(self, member: Membership, mapped: DevNum | None, paths: Collection[Device]) -> str:
        """Register the paths that a table brings into a map. Return why it must be refused, or ""."""
        ports = member.ports
        try:
            live = await asyncio.to_thread(self._paths_of, mapped, dmtable.targets_of) if mapped else set()
            new = [path for path in paths if path.dev not in live and not await self._has_kept_key(ports, path)]
            if ports.nvme or not new:
                return ""
            if member.is_joining:
                async with member.lock:
                    pass
            entry = await _own_entry(member)
            if entry is None or entry.role is RosterRole.IDLE or (entry.is_deposed and not member.in_use()):
                return ""
            if entry.is_deposed:
                return DEPOSED
            unready: dict[Device, OSError] = {}
            self._refused |= self.withheld & {(ports.lun, path.name) for path in new}  # until the map has them

            async def admit(path: Device) -> str:
                try:
                    return await self._admit(member, entry, path)
                except OSError as error:
                    self._refused |= {(ports.lun, each.name) for each in new}  # multipathd gives all of them up
                    is_known_dead = is_down(error) and (ports.lun, path.name) in self.withheld
                    if not (isinstance(error, PathInaccessible) or is_known_dead):
                        raise  # it may be active in a moment, and then get the writes that have queued
                    unready[path] = error
                    return ""

            for path in new:
                if reason := await retry_until_ready(partial(admit, path), _TRANSIENT_S):
                    return f"{path.name}: {reason}"
            if unready:
                await self._admit_unready(
                    member, entry, unready, live.union(path.dev for path in paths if path not in new)
                )
        except (OSError, EnforcerError) as error:
            return f"a new path cannot be registered: {describe_error(error)}"
        return ""

    async def _admit_unready(
        self, member: Membership, entry: RosterMember, unready: dict[Device, OSError], older: set[DevNum]
    ) -> None:
        """Let dead and inaccessible paths pass, and take them out again. Raises their error if that is not safe.

        multipathd puts such a path into each table, so a refusal would keep the good ones out too.
        ``older``: the paths that the table need not register.
        """
        ports = member.ports
        # A late registration may have given such a path a key after an eviction, unless it had its key before.
        if uncertain := [
            error for path, error in unready.items() if self._keys.get((ports.lun, path.name)) != entry.key
        ]:
            try:
                report = await ports.report()
            except OSError:
                may_pass = all(map(is_down, uncertain)) and (await member.read_roster()).member(member.me) == entry
            else:
                has_good_path = report.type != ReservationType.WE and bool(older or member.registered)
                may_pass = not report.type or (
                    (has_good_path or all(map(is_down, uncertain))) and await _is_still_writer(member, entry, report)
                )
            if not may_pass:
                raise uncertain[0]
        passed = {(ports.lun, path.name) for path in unready}
        self._refused -= passed
        self._save_withheld(self.withheld | passed)
        self._tasks.add(task := asyncio.create_task(self._withhold_soon(member)))
        task.add_done_callback(self._tasks.discard)

    async def _admit(self, member: Membership, entry: RosterMember, path: Device) -> str:
        ports, key, admitted = member.ports, entry.key, path.dev in member.registered
        member.registered.discard(path.dev)
        before = await ports.send_by(path.dev, lambda port: port.report())
        if not before.type:
            return ""  # it has vanished; the watch raises the alarm
        if not before.held_by(key):
            return DEPOSED
        # An older registration may be all that holds the reservation, so it must not be removed on an uncertain result.
        older = await ports.rekey(path.dev, key, key)
        if older and (admitted or before.type != ReservationType.WEAR):
            member.registered.add(path.dev)
            return ""
        if not older and self._keys.pop((ports.lun, path.name), None) == key:
            self._report_lost_key(ports.lun, path)
        if not older and (before.type == ReservationType.WE or self._used(path.dev)):
            return "it cannot be registered while the LUN is in use without a map"
        if withheld := self.withheld & {(ports.lun, path.name)}:  # it may get a key now, so it must not pass as dead
            self._save_withheld(self.withheld - withheld)
        persist, undo = (await ports.abilities()).can_persist, not older
        try:
            if not older:
                own = member.own_keys(before)
                await ports.send_by(path.dev, lambda port: port.register(key, persist=persist, replacing=own))
                member.registrations = 0  # so the next check asks all paths: this one may hide the loss of another
            # If nobody has preempted the key until now, a later preemption removes this registration too.
            after = await ports.send_by(path.dev, lambda port: port.report())
            undo = not await _is_still_writer(member, entry, after)
            if not undo:
                member.registered.add(path.dev)
            return DEPOSED if undo else ""
        except FileExistsError:
            return "it has a key that may be another program's, or another node's"
        finally:
            if undo and path.dev not in member.registered:  # a join may have registered it meanwhile
                with contextlib.suppress(OSError):  # the key goes when this node leaves the LUN
                    await ports.rekey(path.dev, key, 0)
                    if withheld:  # nobody else would offer it again
                        self._save_withheld(self.withheld | withheld)

    async def _withhold_soon(self, member: Membership) -> None:
        """Withhold paths once the table is loaded. If this fails, the watch tries again."""
        await asyncio.sleep(LOADED_S)
        await self.withhold(member)

    async def _mapped_paths(self, ports: LunPorts) -> set[DevNum]:
        maps = [each.dev for each in ports.maps()]
        return await asyncio.to_thread(lambda: {p for dev in maps for p in self._paths_of(dev, dmtable.all_targets)})

    def _paths_of(
        self, mapped: DevNum, read: Callable[[DiskAccess, DevNum], tuple[dmtable.DmTarget, ...]]
    ) -> set[DevNum]:
        table = dmtable.DmTable("", "", mapped, read(self._disks, mapped))
        return {lower.dev for lower in dmtable.lower_devices(table) if lower.dev is not None}

    def _save_withheld(self, withheld: set[tuple[str, str]]) -> None:
        """Save the withheld paths and their keys. Raises OSError."""
        self._keys = {path: key for path, key in self._keys.items() if path in withheld}
        keys = "".join(f"{lun} {disk} {key:x}\n" for (lun, disk), key in self._keys.items())
        atomic_file.write(self._file.with_name(_KEYS_FILE), keys)
        atomic_file.write(self._file, "".join(f"{lun} {disk}\n" for lun, disk in sorted(withheld)))
        self.withheld = withheld


async def _own_entry(member: Membership) -> RosterMember | None:
    """Return this boot's entry. Raises StoreUnavailable.

    The store is not asked if the storage has no key of this node.
    """
    if member.entry_is_known or member.role is RosterRole.WRITER or not member.in_use():
        return member.entry
    with contextlib.suppress(OSError):
        if not member.own_keys(await member.ports.report()):
            return None
    return (await member.read_roster()).member(member.me)


async def _is_still_writer(member: Membership, entry: RosterMember, report: ReservationReport) -> bool:
    """Return True if the entry still holds the reservation.

    Under WEAR, a key that was registered after an eviction holds the reservation too. Raises StoreUnavailable.
    """
    return report.held_by(entry.key) and (
        report.type != ReservationType.WEAR or (await member.read_roster()).member(member.me) == entry
    )


async def _is_logged_in(ports: LunPorts, path: DevNum) -> bool:
    try:
        await ports.send_by(path, lambda port: port.report())
    except OSError as error:
        return isinstance(error, StorageNotReady)
    return True


async def _probe_key(member: Membership, entry: RosterMember, path: DevNum) -> bool:
    """Note the path as registered if it can change its key to the same one. False if it does not answer."""
    with contextlib.suppress(OSError):
        if await member.ports.rekey(path, entry.key, entry.key):
            member.registered.add(path)
        return True
    return False
