# SPDX-License-Identifier: GPL-2.0-or-later
"""Sends reservation commands to a LUN by its paths, of which any may be dead or silent."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
from collections.abc import Callable, Collection
from functools import partial
from typing import TypeVar

from enforcer.lost._eviction import Eviction
from enforcer.model.request_clock import left_s, wait_s
from enforcer.model.reservation import Abilities, Kind, Report
from enforcer.model.resource import Device, DevNum
from enforcer.model.side_by_side import first_answer, most_answers
from enforcer.storage import _targets, ports
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.ports import Port
from enforcer.workflow.disks.catalogue import KnownDevices
from enforcer.workflow.disks.lun_commands import Commands
from enforcer.workflow.reservations._method import Method, choose

T = TypeVar("T")
LOOK_S = 4.0  # for a path's answer. Then the next path is asked beside it, or the others do without it
_OTHERS_S = LOOK_S + 1.0  # for the other paths, after one has known no reservations
MOVE_S = 8.0  # for the storage to change the holder, where no caller waits
ABORT_S = 40.0  # for an abort or a reset, which wait for writes. The driver gives up before.
_POLL_S = 0.2
UNANSWERED = "it has not answered an earlier command"


def why(error: Exception) -> str:
    """One clause for what went wrong. A TimeoutError says nothing by itself."""
    return getattr(error, "strerror", None) or str(error) or "no answer"


class LunPorts:
    """The paths of one LUN. All commands raise OSError, also TimeoutError."""

    def __init__(self, lun: str, devices: KnownDevices, disks: DiskAccess) -> None:
        self.lun, self._devices, self._disks = lun, devices, disks
        self._commands = Commands()
        self._late: set[DevNum] = set()  # paths on which a command was given up
        self._moving: DevNum | None = None  # the path of the last command that may move the reservation
        self._good: DevNum | None = None  # the path that answered last
        self._abilities: Abilities | None = None

    def paths(self) -> list[Device]:
        """The disks that lead to the LUN, the one that answered last first."""
        found = [d for d in self._devices.beside_volumes(self.lun) if not d.below and not d.name.startswith("dm-")]
        return sorted(found, key=lambda path: path.dev != self._good)

    def maps(self) -> list[Device]:
        """The multipath maps of the whole LUN."""
        whole = (d for d in self._devices.beside_volumes(self.lun) if not any(r.path for r in d.resources))
        return [each for each in whole if each.carrier and each.name.startswith("dm-")]

    @property
    def nvme(self) -> bool:
        return any(path.name.startswith("nvme") for path in self.paths())

    def kind(self, *, shared: bool) -> Kind:
        """The type that this node needs. A map with one path may get a second."""
        if shared:
            return Kind.WEAR
        return Kind.WE if self.nvme or (len(self.paths()) == 1 and not self.maps()) else Kind.WERO

    def method(self, setting: Eviction) -> Method:
        """Choose how to evict a node by these paths."""
        if self.nvme:
            return Method("NVMe has no other way")
        return choose(setting, self.lun, self._disks.root, [path.name for path in self.paths()])

    @property
    def unanswered(self) -> bool:
        """True while a command that was given up may still move the reservation."""
        return self._moving is not None and self._silent(self._moving)

    async def await_last_move(self) -> None:
        """Wait for such a command, as long as the caller of a request can."""
        if self._moving is not None:
            await self._await_answer(self._moving)

    async def report(self, last_s: float = LOOK_S) -> Report:
        return await self.by_any(lambda port: port.report(), last_s)

    async def abilities(self, *, anew: bool = False) -> Abilities:
        if anew or self._abilities is None:
            self._abilities = await self.by_any(lambda port: port.abilities())
        return self._abilities

    async def keys_on_paths(self, keys: Collection[int]) -> frozenset[int]:
        """Find out which of these keys the live paths have. Guests of one hypervisor have the same paths."""
        persist = (await self.abilities()).can_persist
        # A path can change its key to the same one only if it has that. On SCSI, 0 stands for none.
        asked = sorted(keys) if self.nvme else [0, *sorted(keys)]

        def key_of(port: Port) -> int:
            return next((key for key in asked if port.rekey(key, key, persist=persist)), 0)

        return frozenset((await self._by_all(key_of)).values()) - {0}

    async def register(
        self, key: int, *, replacing: Collection[int] | None = None, in_turn: bool = False
    ) -> set[DevNum]:
        """Register every live path, and return those. ``replacing``: see ``Port.register``."""
        persist = (await self.abilities()).can_persist

        def command(port: Port) -> None:
            port.register(key, persist=persist, replacing=replacing)

        return set(await self._by_all(command, in_turn=in_turn))

    async def _by_all(self, command: Callable[[Port], T], *, in_turn: bool = False) -> dict[DevNum, T]:
        """Send a command by each SCSI path, or once for an NVMe host. At least one path must answer."""
        paths = [path.dev for path in self.paths()]
        if self.nvme:
            return dict.fromkeys(paths, await self.by_any(command))
        outcomes: list[T | OSError] = []
        for group in [[dev] for dev in paths] if in_turn else [paths]:
            outcomes += await most_answers((self.by(dev, command, wait_s(LOOK_S)) for dev in group), LOOK_S)
        answers = {dev: each for dev, each in zip(paths, outcomes, strict=True) if not isinstance(each, OSError)}
        errors = [each for each in outcomes if isinstance(each, OSError)]
        for error in errors:
            if isinstance(error, FileExistsError) or not answers:
                raise error
        if not answers:
            raise _no_path()
        self._good = self._good if self._good in answers else min(answers)
        return answers

    async def rekey(self, path: DevNum, old: int, new: int) -> bool:
        persist = (await self.abilities()).can_persist
        return await self.by(path, lambda port: port.rekey(old, new, persist=persist))

    async def first_with_key(self, paths: Collection[DevNum], key: int) -> DevNum:
        """Find one of these paths that has the key, as long as the caller of a request can wait."""
        persist = (await self.abilities()).can_persist

        async def ask(path: DevNum) -> DevNum:
            await self._await_answer(path)
            if not await self.by(path, lambda port: port.rekey(key, key, persist=persist), wait_s(LOOK_S)):
                raise _no_path()
            return path

        return await first_answer([partial(ask, path) for path in paths], 0.0, lambda e: isinstance(e, OSError))

    async def move(self, command: Callable[[Port], T], among: Collection[DevNum], within_s: float = MOVE_S) -> T:
        """Send a command that may move the reservation, once, by one of these paths. If all are silent, it waits."""
        paths = [path.dev for path in self.paths() if path.dev in among]
        if paths and all(map(self._silent, paths)):  # they may only be slower than the path that answered last
            await first_answer([partial(self._await_answer, path) for path in paths], 0.0, lambda _: False)
        self._moving = next((p.dev for p in self.paths() if p.dev in among and not self._silent(p.dev)), None)
        if self._moving is None:
            raise _no_path()
        return await self.by(self._moving, command, wait_s(within_s))

    async def reset(self, among: Collection[DevNum]) -> None:
        """Reset the LUN by one of these paths. The kernel refuses that while the adapter resets another LUN."""
        for _ in range(ports.TRIES - 1):
            with contextlib.suppress(BlockingIOError):
                return await self.move(lambda port: port.reset(), among, ABORT_S)
            await asyncio.sleep(_POLL_S)
        return await self.move(lambda port: port.reset(), among, ABORT_S)

    async def await_quiet(self, among: Collection[DevNum]) -> set[DevNum]:
        """Wait until some of these paths have no pending command, and return those."""
        clock = asyncio.get_running_loop().time
        end = clock() + wait_s(ABORT_S) / 2  # the command that follows needs time too
        while True:
            paths = (path for path in self.paths() if path.dev in among)
            if quiet := {path.dev for path in paths if not _targets.has_pending_commands(self._disks.root, path.name)}:
                return quiet
            if clock() >= end:
                raise OSError(errno.EBUSY, UNANSWERED)
            await asyncio.sleep(_POLL_S)

    async def unregister(self, keys: Collection[int], kind: Kind, spare: int) -> None:
        """Remove these keys of this node, by one path: see ``ports.unregister``."""
        persist = (await self.abilities()).can_persist

        def command(port: Port) -> None:
            ports.unregister(port, keys, kind, spare, persist=persist)

        await self.move(command, [path.dev for path in self.paths()])

    async def withdraw(self, keys: Collection[int]) -> None:
        """Remove these keys from the live paths that have them. Any other key of a path stays."""
        for path, key in itertools.product(self.paths(), keys):
            with contextlib.suppress(OSError):
                await self.rekey(path.dev, key, 0)

    async def by_any(self, command: Callable[[Port], T], last_s: float = LOOK_S) -> T:
        """Send a command that may be repeated, until a path answers. The last path has at least ``last_s``."""
        failed: OSError = _no_path()
        paths = sorted((path.dev for path in self.paths()), key=self._silent)
        if not paths:
            raise failed
        live = [path for path in paths if not self._silent(path)]
        limit = asyncio.timeout(None)

        async def ask(path: DevNum) -> T:
            await self._await_answer(path)
            return await self.by(path, command, wait_s(last_s if [path] == live[-1:] else LOOK_S))

        def passes(error: BaseException) -> bool:
            nonlocal failed
            if not isinstance(error, OSError) or error.errno == errno.EEXIST:
                return False
            # A path whose port is being mapped anew knows no command, and the others may.
            failed = failed if failed.errno == errno.ENOTSUP else error
            if failed.errno == errno.ENOTSUP:  # the request goes on with this answer, so a hung path must leave it time
                limit.reschedule(asyncio.get_running_loop().time() + _OTHERS_S)
            return True

        try:
            async with limit:
                return await first_answer([partial(ask, path) for path in paths], LOOK_S, passes)
        except OSError as error:
            raise error if error.errno == errno.EEXIST else failed from None

    async def by(self, path: DevNum, command: Callable[[Port], T], within_s: float = LOOK_S) -> T:
        """Send a command by one path. It never overtakes an earlier one there."""
        if self._silent(path):
            raise OSError(errno.EBUSY, UNANSWERED)
        self._late.discard(path)

        def send() -> T:
            with ports.opened(self._disks, path) as port:
                return command(port)

        try:
            async with asyncio.timeout(within_s):
                answer = await self._commands.run(str(path), send)
        except (TimeoutError, asyncio.CancelledError):
            self._late.add(path)
            raise
        self._good = path
        return answer

    async def _await_answer(self, path: DevNum) -> None:
        if self._silent(path) and left_s():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(left_s()):
                    await self._commands.answered(str(path))

    def _silent(self, path: DevNum) -> bool:
        return path in self._late and self._commands.unanswered(str(path))


def _no_path() -> OSError:
    return OSError(errno.ENOLINK, "it has no live path")
