# SPDX-License-Identifier: GPL-2.0-or-later
"""The single access to disks: it opens them by number, and limits how long callers wait.

**By number, whatever /dev holds.** A path in /dev is what somebody put there. The number is what the kernel uses. So
the node that the kernel itself named (``DEVNAME`` in ``uevent``, created by devtmpfs) is opened only if its number is
the right one. Otherwise a spare node with the right number is made, opened, and removed at once.

**A disk may never answer.** A thread that waits in the kernel for a disk cannot be ended. If each new try took another
thread, the daemon would soon have none left for other disks and for the lease store. So only a few threads wait for one
disk at a time, however often it is asked.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import mmap
import os
import stat
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from enforcer.linux.files.file_stat import cached_stat
from enforcer.linux.ioctl import ioctl_once
from enforcer.linux.processes.run import run
from enforcer.model.disks.concurrent_calls import all_answers
from enforcer.model.disks.resource import DevNum
from enforcer.model.request_clock import during, wait_s
from enforcer.storage import gate_questions, sources
from enforcer.storage.nodes import devname, number_of
from enforcer.storage.pools.zfs import ImportedPools
from enforcer.storage.sysfs import Unreadable, link_of
from enforcer.storage.usage.exports import ExportedDevices
from enforcer.storage.usage.process_scans import ProcessScanScheduler
from enforcer.storage.usage.scan import FileStatter, Usage, scan

T = TypeVar("T")

#: Device-mapper's control node: MISC_MAJOR, MAPPER_CTRL_MINOR in include/linux/miscdevice.h.
_MAPPER = DevNum(10, 236)

#: O_DIRECT wants offset, length and memory aligned to the logical block; no disk driver has more than a page.
_ALIGN = 4096
_SLOW_S = 0.25  # then questions that share a thread get one each


@dataclass(frozen=True, eq=False)
class WaitPolicy:
    """Timeout for one kind of disk I/O. Each is a constant beside the code that uses it."""

    within_s: float  #: for so many seconds, or for as long as the caller of a request can wait
    max_threads: int = 1  #: so many threads for one disk
    step: str = ""  #: names the wait of a request, with ``{}`` for the disk; otherwise the step around it does


class DiskQuery(NamedTuple):
    """One query for :meth:`DiskAccess.ask_batch`, with the arguments of :meth:`DiskAccess.ask`."""

    wait_policy: WaitPolicy
    about: DevNum
    ask: Callable[[], Any]


#: The time that a caller with other work waits for ``DiskAccess.process_scanner``. The scan goes on after that.
PROCESS_SCAN_WAIT = WaitPolicy(30.0, max_threads=4)


class OpenDisk:
    """A disk that is open. Its methods take as long as the disk does, so they are not for an event loop."""

    def __init__(self, fd: int) -> None:
        self.fd = fd

    def read(self, offset: int, length: int) -> bytes:
        """Read from the medium, past the page cache, which may miss what another node wrote.

        Fewer than ``length`` only at the end of the device. A driver that refuses O_DIRECT (EINVAL) is read through the
        cache, after the clean pages of it were dropped. Raises OSError.
        """
        try:
            return self._read(offset, length)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
        fcntl.fcntl(self.fd, fcntl.F_SETFL, fcntl.fcntl(self.fd, fcntl.F_GETFL) & ~os.O_DIRECT)
        os.posix_fadvise(self.fd, offset, length, os.POSIX_FADV_DONTNEED)
        return self._read(offset, length)

    def ioctl(self, request: int, argument: Any = 0) -> Any:
        """Call an ioctl as ``fcntl.ioctl`` does.

        Bytes give bytes. A mutable buffer is written to, and gives the call's own result.

        An interrupted call is never repeated, because only the caller knows whether its command may be.
        """
        return ioctl_once(self.fd, request, argument)

    def list_partitions(self, within_s: float) -> str:
        """Return partx's ``NR START SECTORS`` for each partition; "" without a table.

        Raises OSError, TimeoutExpired.
        """
        command = ["partx", "--raw", "--noheadings", "--output", "NR,START,SECTORS", f"/proc/self/fd/{self.fd}"]
        done = run(command, within_s, pass_fds=(self.fd,))
        return done.stdout.decode("ascii", "replace") if done.returncode == 0 else ""

    def _read(self, offset: int, length: int) -> bytes:
        """Read aligned blocks into private anonymous memory, which is aligned too.

        Shared memory would cost the kernel a file.
        """
        start = offset // _ALIGN * _ALIGN
        size = -(-(offset + length - start) // _ALIGN) * _ALIGN
        done = 0
        with mmap.mmap(-1, size, mmap.MAP_PRIVATE) as buffer, memoryview(buffer) as view:
            buffer.madvise(mmap.MADV_DONTFORK)  # a fork during the read could lose its data: O_DIRECT in open(2)
            while done < size:
                with view[done:] as rest:
                    count = os.preadv(self.fd, [rest], start + done)
                if count == 0:
                    break
                done += count
            return bytes(view[: min(done, offset + length - start)])[offset - start :]


class DiskAccess:
    """The disks of this node. Tests put another object in its place."""

    def __init__(self, scratch: Path | None = None, *, root: Path = Path("/")) -> None:
        """Set up the access to the disks below ``root``, which holds /dev, /proc and /sys.

        ``scratch`` is where spare nodes are made, if at all. Only root may write there, and it must not be mounted
        ``nodev``, as /run mostly is.
        """
        self.root, self._scratch = root, scratch
        self._exported = ExportedDevices(root, partial(gate_questions.is_open, root))
        self.zfs = ImportedPools(root)
        self.process_scanner = ProcessScanScheduler(self._scan_uses_and_written)
        self.written: set[DevNum] = set()  # by nobody whom the counts know; scans find them until they are closed
        self._stats = FileStatter()
        self._nodes: dict[DevNum, str] = {}
        self._in_flight: dict[tuple[WaitPolicy, Hashable], set[asyncio.Future[Any]]] = {}

    def exists(self, dev: DevNum) -> bool:
        """Return True if the kernel has such a device now."""
        return os.access(link_of(self.root, dev), os.F_OK)

    def scan_uses(self) -> dict[DevNum, Usage]:
        """Scan this node for uses, with ``usage.scan``. The event loop uses ``process_scanner``."""
        return scan(self.root, partial(gate_questions.exclusive_owner, self.root), self._exported, self._stats)

    def _scan_uses_and_written(self) -> dict[DevNum, Usage]:
        """Scan for uses, and add the written devices that are still open.

        No list shows a mapping of a closed file, or a file that only io_uring has.
        """
        found = self.scan_uses()
        for dev in tuple(self.written):
            if not self.is_open(dev):
                self.written.discard(dev)
            elif dev not in found:
                found[dev] = Usage(written=True)
        return found

    def is_live(self, dev: DevNum) -> bool:
        """Return True if the guard treats the lease of this device as live now.

        After the deadline, that is a waiver.
        """
        return gate_questions.is_live(self.root, dev)

    def is_open(self, dev: DevNum) -> bool | None:
        """Return True if the kernel counts an opener, also a reader; None if it does not answer."""
        return gate_questions.has_openers(self.root, dev)

    def reset_inflight(self, dev: DevNum) -> None:
        """Have the kernel forget the opens of a device that it counts as under way."""
        gate_questions.reset_inflight(self.root, dev)

    # -- in a thread -------------------------------------------------------------------------------------------------

    def resolve_path(self, tid: int, path: bytes) -> DevNum | None:
        """Find the device that a path means to a task.

        Raises BlockingIOError if the lookup would have to wait.
        """
        return sources.resolve(tid, path, may_wait=False)

    @contextlib.contextmanager
    def opened(self, dev: DevNum, flags: int = os.O_RDONLY) -> Iterator[OpenDisk]:
        """Open the disk with this number. O_CLOEXEC and O_NONBLOCK are added to ``flags``.

        Raises OSError: what open(2) says, or ENOENT if there is no right node and none may be made.
        """
        fd = self._open(dev, flags | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOCTTY)
        try:
            yield OpenDisk(fd)
        finally:
            os.close(fd)

    @contextlib.contextmanager
    def device_mapper(self) -> Iterator[OpenDisk]:
        """Open device-mapper's control node, whether /dev has it or not. Raises OSError."""
        with self.control_node("mapper/control", _MAPPER) as mapper:
            yield mapper

    @contextlib.contextmanager
    def control_node(self, name: str, number: DevNum) -> Iterator[OpenDisk]:
        """Open the character device with this number, which /dev should have under this name.

        Raises OSError.
        """
        fd = -1
        with contextlib.suppress(OSError):
            fd = os.open(f"{self.root}/dev/{name}", os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
        if fd < 0 or not _is_control_node(fd, number):
            if fd >= 0:
                os.close(fd)
            with self._temporary_node(f"char-{number.major}-{number.minor}", stat.S_IFCHR, os.makedev(*number)) as node:
                fd = os.open(node, os.O_RDWR | os.O_CLOEXEC)
        try:
            yield OpenDisk(fd)
        finally:
            os.close(fd)

    # -- on the event loop -------------------------------------------------------------------------------------------

    async def ask(self, wait_policy: WaitPolicy, about: Hashable, question: Callable[[], T]) -> T:
        """Call ``question`` in a thread, and return its result or raise its error.

        ``about`` is usually a device.

        Raises TimeoutError if there is no answer in time. Each call asks again, for an old answer may be too old; but
        it waits until one of the threads before it is back, if there are as many as may be.
        """
        key = (wait_policy, about)
        async with asyncio.timeout(wait_s(wait_policy.within_s)):
            while len(before := self._in_flight.get(key, set())) >= wait_policy.max_threads:
                await _as_request_step(*key, asyncio.wait(before, return_when=asyncio.FIRST_COMPLETED))
            task = self._in_thread(question, [key])
            await _as_request_step(*key, asyncio.wait({task}))
        return task.result()

    async def ask_batch(self, questions: Sequence[DiskQuery], *, in_order: int | None = None) -> list[Any]:
        """Return for each question its answer, or the exception that it has raised.

        Handing over to a thread takes longer than most answers, so all share one while they are quick. Otherwise only
        the first ``in_order`` are asked one after the other, all by default, and then the rest side by side. If one of
        the first is not answered in time, a TimeoutError stands for each later one too.
        """
        answers = list[Any]()
        asks: list[Callable[[], Coroutine[Any, Any, Any]]] = [partial(self.ask, *each) for each in questions]
        if asks and all(len(self._in_flight.get(each[:2], ())) < each.wait_policy.max_threads for each in questions):
            answers, slow = await self._ask_while_quick(questions)
            if slow is not None:
                asks[len(answers)] = slow
        while len(answers) < len(asks[:in_order]):
            answers.append(await _result_or_error(asks[len(answers)]))
            if isinstance(answers[-1], TimeoutError):
                return answers + [TimeoutError() for _ in asks[len(answers) :]]
        rest = asks[len(answers) :]
        return answers + await all_answers(map(_result_or_error, rest)) if rest else answers

    async def _ask_while_quick(
        self, questions: Sequence[DiskQuery]
    ) -> tuple[list[Any], Callable[[], Coroutine[Any, Any, Any]] | None]:
        """Run the queries in one thread for a moment.

        Returns the answers so far, and a function that waits for the query still running.
        """
        unasked = deque(questions)
        answers = list[Any]()

        def ask_all() -> None:
            for each in _take(unasked, deque.popleft):
                try:
                    answers.append(each.ask())
                except Exception as error:
                    answers.append(error)

        keys = [(each.wait_policy, each.about) for each in questions]
        task = self._in_thread(ask_all, keys)
        try:
            await asyncio.wait({task}, timeout=_SLOW_S)
        finally:
            begun = len(questions) - len(list(_take(unasked, deque.pop)))
            quick = answers[:]
            for key in set(keys).difference(keys[len(quick) : begun]):  # a dead disk must not hold up the others
                self._on_answered(key, task)

        async def slow() -> Any:
            wait_policy, about = keys[begun - 1]
            await _as_request_step(wait_policy, about, asyncio.wait({task}, timeout=wait_s(wait_policy.within_s)))
            return answers[begun - 1] if len(answers) == begun else TimeoutError()

        return quick, slow if len(quick) < begun else None

    def _in_thread(self, work: Callable[[], T], keys: Sequence[tuple[WaitPolicy, Hashable]]) -> asyncio.Future[T]:
        task = asyncio.get_running_loop().run_in_executor(None, work)
        for key in keys:
            self._in_flight.setdefault(key, set()).add(task)
            task.add_done_callback(partial(self._on_answered, key))
        return task

    def _on_answered(self, key: tuple[WaitPolicy, Hashable], done: asyncio.Future[Any]) -> None:
        self._in_flight.get(key, set()).discard(done)
        if not self._in_flight.get(key):
            self._in_flight.pop(key, None)
        if done.done() and not done.cancelled():
            done.exception()  # retrieved, though perhaps nobody waits for it any more

    # -- nodes -------------------------------------------------------------------------------------------------------

    def _open(self, dev: DevNum, flags: int) -> int:
        for path in self._node_paths(dev):
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                if number_of(cached_stat(path)) == dev:
                    return _open_checked(path, flags, dev)
        with self._temporary_node(f"blk-{dev.major}-{dev.minor}", stat.S_IFBLK, os.makedev(*dev)) as node:
            return _open_checked(str(node), flags, dev)

    def _node_paths(self, dev: DevNum) -> Iterator[str]:
        """Yield the node that the kernel named before, and then the one that it names now."""
        if dev in self._nodes:
            yield self._nodes[dev]
        with contextlib.suppress(Unreadable):
            if path := devname(self.root, dev):
                self._nodes[dev] = path
                yield path

    @contextlib.contextmanager
    def _temporary_node(self, name: str, kind: int, number: int) -> Iterator[Path]:
        """Create a spare node for as long as it takes to open it.

        LVM and others ignore names with a leading dot.
        """
        if self._scratch is None:
            raise FileNotFoundError(errno.ENOENT, "no device node", name)
        node = self._scratch / f".enforcer-{name}-{os.urandom(8).hex()}"
        os.mknod(node, kind | 0o600, number)
        try:
            yield node
        finally:
            node.unlink()


def _as_request_step(wait_policy: WaitPolicy, about: Hashable, wait: Awaitable[T]) -> Awaitable[T]:
    return during((wait_policy.step, about), wait) if wait_policy.step else wait


async def _result_or_error(ask: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    try:
        return await ask()
    except Exception as error:
        return error


def _take(questions: deque[DiskQuery], end: Callable[[deque[DiskQuery]], DiskQuery]) -> Iterator[DiskQuery]:
    """Take the questions from one end, while another thread may take them from the other."""
    with contextlib.suppress(IndexError):
        while True:
            yield end(questions)


def _open_checked(path: str, flags: int, dev: DevNum) -> int:
    fd = os.open(path, flags)
    if number_of(os.fstat(fd)) != dev:
        os.close(fd)
        raise FileNotFoundError(errno.ENOENT, "the node changed while it was opened", path)
    return fd


def _is_control_node(fd: int, number: DevNum) -> bool:
    found = os.fstat(fd)
    return stat.S_ISCHR(found.st_mode) and found.st_rdev == os.makedev(*number)
