# SPDX-License-Identifier: GPL-2.0-or-later
"""Chooses the reservation type for a LUN's paths, and sends reservation commands by them.

Any path may be dead, silent or inaccessible.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import partial
from typing import TypeVar

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.lun_commands import LunCommands
from enforcer.daemon.reservations.eviction_method import EvictionMethod, choose_method
from enforcer.model.disks.concurrent_calls import first_answer, prompt_answers
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.request_clock import has_caller, remaining_s, wait_s
from enforcer.model.reservations.reservation import ReservationCapabilities, ReservationReport, ReservationType
from enforcer.settings.eviction import Eviction
from enforcer.storage.commands.transient_errors import (
    PathInaccessible,
    StorageNotReady,
    is_transient,
    retry_until_ready,
)
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.paths import is_down
from enforcer.storage.reservations import commands, targets
from enforcer.storage.reservations.commands import ReservationPort

T = TypeVar("T")
ANSWER_S = 4.0  # for a path's answer. Then the next path is asked beside it, or the others do without it
_OTHERS_S = ANSWER_S + 1.0  # for the other paths, after one has known no reservations
MOVE_S = 8.0  # for the storage to change the holder, where no caller waits
ABORT_S = 40.0  # for an abort or a reset, which wait for writes. The driver gives up before.
_MAP_PATH_S = 1.0  # for a path of a map that is in transition, after another has answered
_POLL_S = 0.2
UNANSWERED = "it has not answered an earlier command"


def describe_error(error: Exception) -> str:
    """Describe an error in one clause. A TimeoutError has no text of its own."""
    return getattr(error, "strerror", None) or str(error) or "no answer"


class LunPorts:
    """The paths of one LUN. All commands raise OSError, also TimeoutError.

    A command that any path may carry waits while the storage says "not now". One for a certain path does not.
    """

    def __init__(self, lun: str, devices: Catalogue, disks: DiskAccess) -> None:
        self.lun, self._devices, self._disks = lun, devices, disks
        self._commands = LunCommands()
        self._abandoned: set[DevNum] = set()  # paths on which a command was given up
        self._last_move_path: DevNum | None = None  # the path of the last command that may move the reservation
        self._last_good_path: DevNum | None = None  # the path that answered last
        self._abilities: ReservationCapabilities | None = None

    def paths(self) -> list[Device]:
        """The disks that lead to the LUN, the one that answered last first."""
        found = [d for d in self._devices.non_volumes_on(self.lun) if not d.below and not d.name.startswith("dm-")]
        return sorted(found, key=lambda path: path.dev != self._last_good_path)

    def maps(self) -> list[Device]:
        """The multipath maps of the whole LUN."""
        whole = (d for d in self._devices.non_volumes_on(self.lun) if not any(r.path for r in d.resources))
        return [each for each in whole if each.carrier and each.name.startswith("dm-")]

    @property
    def nvme(self) -> bool:
        return any(path.name.startswith("nvme") for path in self.paths())

    def reservation_type(self, *, shared: bool) -> ReservationType:
        """Return the reservation type that this node needs. A map with one path may get a second."""
        if shared:
            return ReservationType.WEAR
        return ReservationType.WE if self.nvme or (len(self.paths()) == 1 and not self.maps()) else ReservationType.WERO

    def eviction_method(self, setting: Eviction) -> EvictionMethod:
        """Choose how to evict a node by these paths."""
        if self.nvme:
            return EvictionMethod("NVMe has no other way")
        return choose_method(setting, self.lun, self._disks.root, [path.name for path in self.paths()])

    @property
    def has_pending_move(self) -> bool:
        """True while an abandoned command may still move the reservation."""
        return self._last_move_path is not None and self._is_stalled(self._last_move_path)

    async def await_last_move(self) -> None:
        """Wait for an abandoned command that may move the reservation, as long as the caller can."""
        if self._last_move_path is not None:
            await self._await_answer(self._last_move_path)

    async def report(self, last_s: float = ANSWER_S) -> ReservationReport:
        return await self.send_by_any(lambda port: port.report(), last_s)

    async def abilities(self, *, refresh: bool = False) -> ReservationCapabilities:
        if refresh or self._abilities is None:
            self._abilities = await self.send_by_any(lambda port: port.abilities())
        return self._abilities

    async def keys_on_paths(self, keys: Collection[int]) -> frozenset[int]:
        """Find out which of these keys the live paths have. Guests of one hypervisor have the same paths."""
        persist = (await self.abilities()).can_persist
        # A path can change its key to the same one only if it has that. On SCSI, 0 stands for none.
        asked = sorted(keys) if self.nvme else [0, *sorted(keys)]

        def key_of(port: ReservationPort) -> int:
            return next((key for key in asked if port.rekey(key, key, persist=persist)), 0)

        return frozenset((await self._send_by_all(key_of)).values()) - {0}

    async def register(
        self, key: int, *, replacing: Collection[int] | None = None, sequentially: bool = False
    ) -> set[DevNum]:
        """Register every live path, and return those. ``replacing``: see ``ReservationPort.register``."""
        persist = (await self.abilities()).can_persist

        def command(port: ReservationPort) -> None:
            port.register(key, persist=persist, replacing=replacing)

        return set(await self._send_by_all(command, sequentially=sequentially))

    async def _send_by_all(
        self, command: Callable[[ReservationPort], T], *, sequentially: bool = False
    ) -> dict[DevNum, T]:
        """Send a command by each SCSI path, or once for an NVMe host. At least one path must answer."""
        paths = [path.dev for path in self.paths()]
        if self.nvme:
            return dict.fromkeys(paths, await self.send_by_any(command))
        answers: dict[DevNum, T] = {}
        errors: dict[DevNum, OSError] = {}

        async def ask(asked: list[DevNum]) -> None:
            for group in [[dev] for dev in asked] if sequentially else [asked]:
                outcomes = await prompt_answers(
                    (self.send_by(dev, command, wait_s(ANSWER_S)) for dev in group), ANSWER_S
                )
                for dev, outcome in zip(group, outcomes, strict=True):
                    if isinstance(outcome, OSError):
                        errors[dev] = outcome
                    else:
                        answers[dev] = outcome
            for error in errors.values():
                if isinstance(error, FileExistsError):
                    raise error
            if not answers:
                raise _most_significant(errors.values())

        def in_transition() -> list[DevNum]:
            return [dev for dev, error in errors.items() if dev not in answers and type(error) is StorageNotReady]

        async def ask_late_ones() -> None:
            await ask(in_transition())
            for dev in in_transition():
                raise errors[dev]

        await _retry_until_ready(partial(ask, paths), ANSWER_S)
        if in_transition():
            # A map can do without such a path, but the caller may have named it.
            with contextlib.suppress(StorageNotReady):
                await retry_until_ready(ask_late_ones, _MAP_PATH_S if self.maps() else wait_s(ANSWER_S) / 2)
        self._last_good_path = self._last_good_path if self._last_good_path in answers else min(answers)
        return answers

    async def rekey(self, path: DevNum, old: int, new: int) -> bool:
        persist = (await self.abilities()).can_persist
        return await self.send_by(path, lambda port: port.rekey(old, new, persist=persist))

    async def first_with_key(self, paths: Collection[DevNum], key: int) -> DevNum:
        """Find one of these paths that has the key, as long as the caller of a request can wait."""
        persist = (await self.abilities()).can_persist

        async def ask(path: DevNum) -> DevNum:
            await self._await_answer(path)
            if not await self.send_by(path, lambda port: port.rekey(key, key, persist=persist), wait_s(ANSWER_S)):
                raise _no_path()
            return path

        asks = [partial(ask, path) for path in paths]
        return await retry_until_ready(partial(first_answer, asks, 0.0, lambda error: isinstance(error, OSError)))

    async def send_move(
        self, command: Callable[[ReservationPort], T], among: Collection[DevNum], within_s: float = MOVE_S
    ) -> T:
        """Have one of these paths execute a command that may move the reservation. If all are silent, it waits.

        Unless the port calls the command repeatable, it is sent again only after an answer that proves that it was not
        executed. If no path takes it, :func:`is_unexecuted` holds for the error.
        """

        async def by_each() -> T | PathInaccessible:
            paths = [path.dev for path in self.paths() if path.dev in among]
            if paths and all(map(self._is_stalled, paths)):  # they may only be slower than the path that answered last
                await first_answer([partial(self._await_answer, path) for path in paths], 0.0, lambda _: False)
            errors = []
            for path in (each.dev for each in self.paths() if each.dev in among and not self._is_stalled(each.dev)):
                self._last_move_path = path
                try:
                    return await self.send_by(path, command, wait_s(within_s))
                except OSError as error:
                    if not is_unexecuted(error):
                        raise
                    errors.append(error)
            failed = _most_significant(errors)
            if isinstance(failed, PathInaccessible) and len(paths) < len(self.paths()):
                return failed  # the LUN may have gone to one of the other paths for good, so waiting would not help
            raise failed

        if isinstance(answer := await _retry_until_ready(by_each, within_s), PathInaccessible):
            raise answer
        return answer

    async def reset(self, among: Collection[DevNum]) -> None:
        """Reset the LUN by one of these paths. It waits for the resets of any number of other LUNs."""

        def command(port: ReservationPort) -> None:
            port.report()  # a port that refuses this need not take part in a reset: SPC-4 5.15.2.4
            try:
                port.reset()
            except BlockingIOError as error:  # scsi_ioctl_block_when_processing_errors: nothing was sent
                raise StorageNotReady(errno.EAGAIN, "its adapter is busy with another reset") from error
            try:
                port.report()
            except OSError as error:  # storage may well be busy after each reset, which is no reason for another
                if isinstance(error, PathInaccessible) or error.errno == errno.EINPROGRESS:
                    raise

        await self.send_move(command, among, ABORT_S)

    async def await_quiet(self, among: Collection[DevNum]) -> set[DevNum]:
        """Wait until some of these paths have no pending command, and return those."""
        clock = asyncio.get_running_loop().time
        end = clock() + wait_s(ABORT_S) / 2  # the command that follows needs time too
        while True:
            paths = (path for path in self.paths() if path.dev in among)
            if quiet := {path.dev for path in paths if not targets.has_pending_commands(self._disks.root, path.name)}:
                return quiet
            if clock() >= end:
                raise OSError(errno.EBUSY, UNANSWERED)
            await asyncio.sleep(_POLL_S)

    async def unregister(self, keys: Collection[int], kind: ReservationType, spare: int) -> bool:
        """Remove these keys of this node, by one path: see ``ports.unregister``."""
        persist = (await self.abilities()).can_persist

        def command(port: ReservationPort) -> bool:
            return commands.unregister(port, keys, kind, spare, persist=persist)

        # Only the same path may start again, because it may have the spare key by then.
        paths = sorted((path.dev for path in self.paths()), key=self._is_stalled)
        return await self.send_move(command, paths if all(map(self._is_stalled, paths)) else paths[:1])

    async def withdraw(self, keys: Collection[int]) -> None:
        """Remove these keys from the live paths that have them. Any other key of a path stays."""
        for path, key in itertools.product(self.paths(), keys):
            with contextlib.suppress(OSError):
                await self.rekey(path.dev, key, 0)

    async def send_by_any(self, command: Callable[[ReservationPort], T], last_s: float = ANSWER_S) -> T:
        """Send a command that may be repeated, until a path answers. The last path has at least ``last_s``."""
        return await _retry_until_ready(partial(self._send_by_first, command, last_s), last_s)

    async def _send_by_first(self, command: Callable[[ReservationPort], T], last_s: float) -> T:
        errors: list[OSError] = []
        paths = sorted((path.dev for path in self.paths()), key=self._is_stalled)
        if not paths:
            raise _no_path()
        live = [path for path in paths if not self._is_stalled(path)]
        limit = asyncio.timeout(None)

        async def ask(path: DevNum) -> T:
            await self._await_answer(path)
            return await self.send_by(path, command, wait_s(last_s if [path] == live[-1:] else ANSWER_S))

        def should_continue(error: BaseException) -> bool:
            if not isinstance(error, OSError) or error.errno == errno.EEXIST:
                return False
            errors.append(error)
            # A path whose port is being remapped may know no command, and the others do. Or the request goes on
            # with this answer, or asks again. So a hung path must leave it time.
            if any(each.errno == errno.ENOTSUP or isinstance(each, StorageNotReady) for each in errors):
                limit.reschedule(asyncio.get_running_loop().time() + _OTHERS_S)
            return True

        try:
            async with limit:
                return await first_answer([partial(ask, path) for path in paths], ANSWER_S, should_continue)
        except OSError as error:
            raise error if error.errno == errno.EEXIST else _most_significant(errors) from None

    async def send_by(self, path: DevNum, command: Callable[[ReservationPort], T], within_s: float = ANSWER_S) -> T:
        """Send a command by one path. It never overtakes an earlier one there."""
        if self._is_stalled(path):
            raise OSError(errno.EBUSY, UNANSWERED)
        self._abandoned.discard(path)

        def send() -> T:
            with commands.open_port(self._disks, path) as port:
                return command(port)

        try:
            async with asyncio.timeout(within_s):
                answer = await self._commands.run(str(path), send)
        except (TimeoutError, asyncio.CancelledError):
            self._abandoned.add(path)
            raise
        self._last_good_path = path
        return answer

    async def _await_answer(self, path: DevNum) -> None:
        if self._is_stalled(path) and remaining_s():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(remaining_s()):
                    await self._commands.wait_idle(str(path))

    def _is_stalled(self, path: DevNum) -> bool:
        return path in self._abandoned and self._commands.is_in_flight(str(path))


def is_unexecuted(error: BaseException) -> bool:
    """Return True if an error proves that a command that may move the reservation was not executed."""
    return isinstance(error, StorageNotReady) or is_down(error)


async def _retry_until_ready(ask: Callable[[], Awaitable[T]], own_s: float) -> T:
    """Ask again until the caller's deadline. Without a caller, wait ``own_s`` for the storage, and not for a path."""
    if has_caller():
        return await retry_until_ready(ask)
    try:
        return await ask()
    except StorageNotReady:
        return await retry_until_ready(ask, own_s)


def _most_significant(errors: Iterable[OSError]) -> OSError:
    """Pick the error that represents the LUN, from those of its paths. Of equal ones, that is the last."""

    def rank(error: OSError) -> tuple[bool, ...]:
        has_failed = not (is_transient(error) or is_down(error) or isinstance(error, TimeoutError))
        return type(error) is StorageNotReady, error.errno == errno.ENOTSUP, has_failed, is_transient(error)

    return max(reversed(list(errors)), key=rank, default=_no_path())


def _no_path() -> OSError:
    return OSError(errno.ENOLINK, "it has no live path")
