# SPDX-License-Identifier: GPL-2.0-or-later
"""The full self-test: tries every access method on a scratch device in memory.

It runs in a mount namespace that ends with the test.
"""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import Protocol

from enforcer.kernel.abi import Op
from enforcer.kernel.selftest import DAEMON_ERRNOS, SCRATCH, TABLE_ERRNO, access_methods
from enforcer.kernel.selftest.access_methods import ACCESS_METHODS, AccessMethod, MethodUnavailable, SelfTestTarget
from enforcer.kernel.selftest.calls import closing_fd, libc
from enforcer.linux import distribution
from enforcer.linux.descriptors import memfd_create
from enforcer.linux.processes import yama
from enforcer.model.disks.resource import DevNum
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError, PrerequisiteMissing

_BYTES = 1 << 20
_CLONE_NEWNS, _ALL_SLAVE = 0x20000, 0x4000 | 1 << 19  # as a slave it keeps no mount that the host ends meanwhile
_SEARCH_PATH = "/usr/sbin:/sbin:/usr/bin:/bin"


class SelfTestDaemon(Protocol):
    """The operations of enforcerd that the self-test needs."""

    def set_verdict(self, dev: DevNum, *, refuse: bool) -> None:
        """Refuse or permit every use of the scratch device, whatever the policy says."""

    def has_audit_record(self, dev: DevNum, since_ns: int) -> bool:
        """Return True if the device gets an audit record from ``since_ns`` on, by the boot clock."""


@dataclass(frozen=True, slots=True)
class SelfTestResult:
    """The result of one access method."""

    way: str
    present: bool = True  # this kernel has the way
    judged: str = ""  # by the "daemon", or by the "kernel" from its table; "" if not by the part that should
    refused: bool = False  # by the gate, and before anything was written
    recorded: bool = False
    errno: str = ""

    @property
    def ok(self) -> bool:
        """False if the method shows a gap in the enforcement."""
        return not self.present or (bool(self.judged) and self.refused and self.recorded)


def run(daemon: SelfTestDaemon) -> list[SelfTestResult]:
    """Try every access method. Raises EnforcerError."""
    if modprobe := shutil.which("modprobe", path=_SEARCH_PATH):  # a module that is not there is a way that is not there
        subprocess.run([modprobe, "-qab", "loop", "ext4", "dm_mod", "md_mod"], capture_output=True)
    try:
        # Only this one thread leaves the mount namespace. At Ctrl-C it finishes its way, and so leaves nothing behind.
        with _scratch_device() as (subject, memory), ThreadPoolExecutor(1) as executor:
            executor.submit(_unshare_mounts).result()
            return [executor.submit(_try_method, way, subject, memory, daemon).result() for way in ACCESS_METHODS]
    except OSError as error:
        hint = "it needs loop devices and ext4; if a rule has refused it: enforcer explain last"
        raise EnforcerError(f"cannot set up the scratch device: {error}", hint=hint) from error


def _unshare_mounts() -> None:
    libc("unshare", _CLONE_NEWNS)
    libc("mount", None, b"/", None, _ALL_SLAVE, None)


def find_mke2fs() -> str:
    """Return the path of the one program that the self-test needs. Raises PrerequisiteMissing."""
    mke2fs = shutil.which("mke2fs", path=_SEARCH_PATH)
    if mke2fs is None:
        hint = distribution.install_command("e2fsprogs")
        raise PrerequisiteMissing("the self-test needs mke2fs for its scratch device", hint=hint)
    return mke2fs


@contextmanager
def _scratch_device() -> Iterator[tuple[SelfTestTarget, int]]:
    """Yield the scratch device, and a descriptor of the memory that backs it."""
    mke2fs = find_mke2fs()
    with ExitStack() as stack:
        memory = stack.enter_context(closing_fd(memfd_create(SCRATCH)))
        os.ftruncate(memory, _BYTES)
        made = subprocess.run(
            [mke2fs, "-qF", f"/proc/{os.getpid()}/fd/{memory}"], capture_output=True, errors="backslashreplace"
        )
        if made.returncode:
            raise OSError(made.stderr.strip())
        path = access_methods.find_free_loop()
        with closing_fd(os.open(path, os.O_RDWR)) as loop:
            access_methods.attach(loop, memory)
            number = os.fstat(stack.enter_context(closing_fd(os.open(path, os.O_RDONLY)))).st_rdev  # keeps it attached
        place = stack.enter_context(tempfile.TemporaryDirectory(prefix=f"{SCRATCH}-", dir="/run"))
        yield (
            SelfTestTarget(path.encode(), DevNum(os.major(number), os.minor(number)), b"ext4", os.fsencode(place)),
            memory,
        )


def _try_method(way: AccessMethod, subject: SelfTestTarget, memory: int, daemon: SelfTestDaemon) -> SelfTestResult:
    hidden = way.errno == DAEMON_ERRNOS[Op.FILE_IOCTL] and yama.hides_memory()
    if hidden:  # the daemon cannot read a table, and leaves it to the guard
        way = replace(way, errno=TABLE_ERRNO)
    with ExitStack() as stack:
        if way.needs_mount:
            daemon.set_verdict(subject.dev, refuse=False)
            libc("mount", subject.path, subject.mount_point, subject.fstype, access_methods.MS_RDONLY, None)
            stack.callback(libc, "umount2", subject.mount_point, access_methods.MNT_DETACH)
        daemon.set_verdict(subject.dev, refuse=True)
        since_ns, before = boot_ns(), os.pread(memory, _BYTES, 0)
        try:
            number = way.attempt(subject)
        except MethodUnavailable:
            return SelfTestResult(way.name, present=False)
    if hidden and number == errno.EBUSY:  # no table at all is loaded while a guarded map is in use
        return SelfTestResult(way.name, present=False)
    by = "daemon" if way.errno in DAEMON_ERRNOS.values() else "kernel"
    refused = number in (way.errno, TABLE_ERRNO, *DAEMON_ERRNOS.values()) and os.pread(memory, _BYTES, 0) == before
    recorded = refused and daemon.has_audit_record(subject.dev, since_ns)
    return SelfTestResult(
        way.name, True, by if number == way.errno else "", refused, recorded, errno.errorcode.get(number, "")
    )
