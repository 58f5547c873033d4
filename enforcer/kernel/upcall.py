# SPDX-License-Identifier: GPL-2.0-or-later
"""The upcall server: one FUSE mount with one file, served from the daemon's own loop.

Reading the attribute ``user.enforcer.ask`` of that file is the question of a gate that sleeps in the kernel; the
returned value is its verdict. Requests are answered in any order, so one slow store holds up nobody else. On
INTERRUPT the request is answered with EINTR at once, because the caller has a signal to handle; what was asked is
kept by :mod:`enforcer.daemon.judging.pending`, and a restarted syscall joins it. A call that
would not be restarted goes on waiting (``interrupts.py``).

``user.enforcer.probe`` is for the keeper: it is answered by the same loop, so an answer proves progress.

Nobody but root gets that far. The gate asks on behalf of any user, so the mount has to allow all of them. But it lies
in a directory that only root may enter, and the gate needs no path. ustat(2) comes by a device number instead, so
``keep_to_root()`` in bpf/ask.h refuses it.

SELinux still checks that the caller may read the file, and many domains may not read FUSE files. So the mount gets the
type of shared libraries, which every domain may read.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import errno
import logging
import os
import signal
from collections.abc import Callable
from pathlib import Path

from enforcer.kernel import anchor, fuse
from enforcer.kernel.abi import ASK, PROBE, SERVED
from enforcer.kernel.fuse import Opcode
from enforcer.kernel.libbpf import KernelError
from enforcer.linux import selinux
from enforcer.linux.processes import process
from enforcer.util.clock import boot_ns

START_TIMEOUT_NS = 10_000_000_000
_POLL_NS = 20_000_000
_KILLED_POLL_S = 0.1  # FUSE sends one INTERRUPT for a request, so nothing reports a later signal
_MNT_FORCE, _MNT_DETACH, _MS_NOSUID, _MS_NODEV = 1, 2, 2, 4
log = logging.getLogger(__name__)


class UpcallServer:
    """Serves the upcall mount in ``directory``, from :meth:`start` to :meth:`close`."""

    def __init__(self, directory: Path, must_wait: Callable[[int], bool]) -> None:
        """Create the server. ``must_wait(tid)`` is True if an interrupted caller must keep waiting."""
        self._must_wait = must_wait
        self._directory, self._mount = directory, directory / SERVED
        self._image = anchor.build_image()
        self._waiting: dict[int, int] = {}  # the thread of each request
        self._fd = -1
        self.connection = 0  # /sys/fs/fuse/connections/N
        self.anchor_pid = 0

    async def start(
        self,
        on_ask: Callable[[int, int], None],
        on_interrupt: Callable[[int], None],
        on_lost: Callable[[], None],
    ) -> None:
        """Mount, serve, and start the anchor. Raises KernelError or OSError.

        ``on_ask(tid, unique)`` must lead to :meth:`send_verdict` for that unique. ``on_interrupt(unique)`` reports that
        the caller has left to handle a signal; its request is answered already. ``on_lost()`` is called once if the
        connection ends unexpectedly, after which nobody can be answered.
        """
        self._on_ask, self._on_interrupt, self._on_lost = on_ask, on_interrupt, on_lost
        libc = ctypes.CDLL(None, use_errno=True)
        for place in self._directory, self._mount:  # the first is where the released version mounts
            while libc.umount2(os.fsencode(place), _MNT_FORCE | _MNT_DETACH) == 0:
                log.info("removed a dead upcall mount at %s", place)
        self._make_private()
        labels = _selinux_options()
        for label in labels:
            try:
                return await self._mount_with(f",{label}")
            except KernelError as error:  # the policy lacks the type, or does not let us mount it or run it
                self.close()
                log.warning("the SELinux label failed (%s): %s", label, error)
        if labels:
            log.warning("the upcall mount gets no SELinux label, so some confined callers are refused free disks")
        return await self._mount_with("")

    async def _mount_with(self, more_options: str) -> None:
        """Mount a new connection, serve it, and start the anchor. Raises KernelError or OSError."""
        libc = ctypes.CDLL(None, use_errno=True)
        self._fd = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC | os.O_NONBLOCK)
        options = f"fd={self._fd},rootmode=40000,user_id=0,group_id=0,allow_other{more_options}".encode()
        if libc.mount(b"enforcer", os.fsencode(self._mount), b"fuse", _MS_NOSUID | _MS_NODEV, options):
            raise KernelError(f"cannot mount the upcall file system at {self._mount}", errno=ctypes.get_errno())
        asyncio.get_running_loop().add_reader(self._fd, self._on_readable)
        await self.start_anchor()
        self.connection = os.minor((await asyncio.to_thread(os.stat, self._mount)).st_dev)

    def _make_private(self) -> None:
        """Create the private directory, and the link by which all keepers find the anchor."""
        self._directory.mkdir(parents=True, exist_ok=True)
        self._directory.chmod(0o700)
        self._mount.mkdir(exist_ok=True)
        anchor_path = self._directory / fuse.FILE_NAME.decode()
        if not anchor_path.is_symlink():
            anchor_path.symlink_to(f"{SERVED}/{fuse.FILE_NAME.decode()}")

    async def start_anchor(self) -> None:
        """Start the anchor and wait until it runs our file. Raises KernelError if three tries of 10 s fail."""
        path = str(self._mount / fuse.FILE_NAME.decode())
        seen = ""
        for _ in range(3):
            pid = anchor.start(path)
            for _poll in range(START_TIMEOUT_NS // _POLL_NS):  # not by the clock: a busy node may keep us from running
                with contextlib.suppress(OSError):
                    if os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):  # noqa: ASYNC222, WNOHANG
                        break  # its execve was refused
                    if str(Path(f"/proc/{pid}/exe").readlink()) == path:
                        self.anchor_pid = pid
                        return
                await asyncio.sleep(_POLL_NS / 1e9)
            seen = _describe_process(pid)
            log.warning("the upcall anchor is not there (%s); trying again", seen)
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            with contextlib.suppress(ChildProcessError):
                await asyncio.to_thread(os.waitpid, pid, 0)
        raise KernelError(f"the upcall anchor did not start ({seen})", hint=f"is {self._mount} mounted noexec?")

    def anchor_identity(self) -> tuple[int, int, int]:
        """Return the anchor's pid, inode and kernel dev_t, for the configuration table."""
        device = Path(f"/proc/{self.anchor_pid}/exe").stat().st_dev
        return self.anchor_pid, fuse.FILE_NODE, os.major(device) << 20 | os.minor(device)

    def send_verdict(self, unique: int, value: bytes) -> None:
        """Answer a waiting request; one that is gone meanwhile (killed, aborted) is ignored."""
        if unique in self._waiting:
            del self._waiting[unique]
            self._write(fuse.encode_reply(unique, value))

    def waiting_count(self) -> int:
        """Return the number of requests that wait for a verdict."""
        return len(self._waiting)

    def close(self) -> None:
        """Unmount; whoever still waits gets an error, which the programs take as no answer."""
        if self._fd < 0:
            return  # never started
        with contextlib.suppress(RuntimeError):
            asyncio.get_running_loop().remove_reader(self._fd)
        os.close(self._fd)
        self._fd = -1
        if self.anchor_pid:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.anchor_pid, 9)
            with contextlib.suppress(ChildProcessError):
                os.waitpid(self.anchor_pid, 0)
        ctypes.CDLL(None).umount2(os.fsencode(self._mount), _MNT_DETACH)

    def _on_readable(self) -> None:
        for _ in range(64):  # then let the loop breathe
            try:
                data = os.read(self._fd, fuse.READ_BUFFER_BYTES)
            except OSError as error:
                if error.errno in (
                    errno.EAGAIN,
                    errno.EINTR,
                    errno.ENOENT,
                ):  # ENOENT: aborted before we read it
                    return
                log.critical("the upcall connection is gone (%s)", error)
                asyncio.get_running_loop().remove_reader(self._fd)
                self._on_lost()
                return
            try:
                self._serve(fuse.parse(data))
            except fuse.FuseError as error:
                log.error("request on the upcall connection ignored: %s", error)
            except Exception:
                log.exception("a request on the upcall connection could not be served")
            if len(self._waiting) == 1:
                return  # as a rule nobody else asks, and this caller would wait for a read that finds nothing

    def _serve(self, request: fuse.FuseRequest) -> None:
        size = len(self._image)
        unique = request.unique
        match request.opcode:
            case Opcode.GETXATTR:
                self._getxattr(request)
            case Opcode.INTERRUPT:
                self._interrupt(fuse.parse_interrupt(request))
            case Opcode.INIT:
                self._write(fuse.encode_reply(unique, fuse.init_reply(request)))
            case Opcode.LOOKUP:
                known = request.node == fuse.ROOT_NODE and fuse.parse_lookup(request) == fuse.FILE_NAME
                found = fuse.entry_reply(fuse.FILE_NODE, size) if known else b""
                self._write(fuse.encode_reply(unique, found, 0 if known else errno.ENOENT))
            case Opcode.GETATTR:
                self._write(fuse.encode_reply(unique, fuse.attr_reply(request.node, size)))
            case Opcode.OPEN:
                self._write(fuse.encode_reply(unique, fuse.open_reply()))
            case Opcode.READ:
                offset, count = fuse.parse_read(request)
                self._write(fuse.encode_reply(unique, self._image[offset : offset + count]))
            case Opcode.STATFS:  # or df(1) of all filesystems would fail
                self._write(fuse.encode_reply(unique, fuse.statfs_reply()))
            case Opcode.RELEASE | Opcode.FLUSH:
                self._write(fuse.encode_reply(unique))
            case opcode if opcode not in fuse.NO_REPLY:
                self._write(fuse.encode_reply(unique, error=errno.ENOSYS))

    def _interrupt(self, unique: int) -> None:
        if unique not in self._waiting or self._fd < 0:
            return
        if self._must_wait(self._waiting[unique]):
            asyncio.get_running_loop().call_later(_KILLED_POLL_S, self._interrupt, unique)
            return
        del self._waiting[unique]
        self._write(fuse.encode_reply(unique, error=errno.EINTR))
        self._on_interrupt(unique)

    def _getxattr(self, request: fuse.FuseRequest) -> None:
        name, buffer_size = fuse.parse_getxattr(request)
        if request.node != fuse.FILE_NODE or name not in (ASK, PROBE):
            # never ENOSYS: the kernel would stop asking for ever (fuse_getxattr, fs/fuse/xattr.c)
            self._write(fuse.encode_reply(request.unique, error=errno.ENODATA))
        elif name == PROBE:
            value = boot_ns().to_bytes(8, "little")
            self._write(fuse.encode_reply(request.unique, value if buffer_size else fuse.xattr_size_reply(len(value))))
        elif not buffer_size:
            # Only the programs ask, and they bring buffer space.
            self._write(fuse.encode_reply(request.unique, error=errno.ENODATA))
        else:
            self._waiting[request.unique] = request.tid
            try:
                self._on_ask(request.tid, request.unique)
            except Exception:
                self.send_verdict(request.unique, b"")  # no answer: the fail-mode decides
                raise

    def _write(self, data: bytes) -> None:
        try:
            os.write(self._fd, data)
        except OSError as error:
            if error.errno != errno.ENOENT:  # the request was aborted or its caller killed
                log.error("answer on the upcall connection failed: %s", error)


def _selinux_options() -> list[str]:
    """Return the mount options that set an SELinux label, best first; none without a policy."""
    policy = selinux.loaded_policy()
    if policy is None:
        return []
    files = f"context={policy.file_context('lib_t')}"
    # context= alone labels the filesystem too. Container engines may then neither statfs nor unmount their copy of it.
    return [f"fscontext={policy.file_context('fusefs_t')},{files}", files]


def _describe_process(pid: int) -> str:
    """Describe the state and the kernel function of a process, for a message."""
    try:
        state = process.stat(pid).state
        return f"pid {pid} in state {state}, {Path(f'/proc/{pid}/wchan').read_text() or 'running'}"
    except (OSError, ValueError):
        return f"pid {pid} is gone"
