# SPDX-License-Identifier: GPL-2.0-or-later
"""The ways to bring a device into use. Each raises OSError if it is refused, and ends the use if it is not.

Numbers and layouts are from include/uapi/linux: mount.h, loop.h, dm-ioctl.h, blkpg.h and raid/md_u.h.
"""

from __future__ import annotations

import ctypes as C
import errno
import fcntl
import os
import stat
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from enforcer.kernel.abi import Op
from enforcer.kernel.selftest import BY_DAEMON, BY_TABLE, SCRATCH, calls
from enforcer.kernel.selftest.calls import AT_FDCWD, closed, libc
from enforcer.model.disks.resource import DevNum

MS_RDONLY, _MS_REMOUNT, MNT_DETACH = 1, 32, 2
_SET_FLAG, _SET_STRING, _CREATE, _RECONFIGURE, _CREATE_EXCL = 0, 1, 6, 7, 8
_FSMOUNT_NAMESPACE, _OPEN_TREE_CLONE, _F_EMPTY_PATH = 2, 1, 4
_LOOP_SET_FD, _LOOP_CLR_FD, _LOOP_CONFIGURE, _LOOP_CTL_GET_FREE, _AUTOCLEAR = 0x4C00, 0x4C01, 0x4C0A, 0x4C82, 4
_DM_CREATE, _DM_REMOVE, _DM_LOAD, _DM_HEAD = 0xC138FD03, 0xC138FD04, 0xC138FD09, 312
_FIRST_MD = 700_000  # far from the numbers that mdadm chooses
_MD_MAJOR, _STOP_ARRAY = 9, 0x932
_BLKPG, _RESIZE = 0x1269, 3
_OPEN_32, _MOUNT_32, _IOCTL_32 = 5, 21, 54
TRIES = 3  # the kernel may skip a tracing program, and then one try is refused by another part of the gate


class Absent(Exception):
    """This kernel does not have the way."""


@dataclass(frozen=True, slots=True)
class Subject:
    """The device, the type of its filesystem, and a directory to mount it on."""

    path: bytes
    dev: DevNum
    fstype: bytes
    place: bytes


@dataclass(frozen=True, slots=True)
class Way:
    """``errno`` is the refusal that is expected."""

    name: str
    go: Callable[[Subject], object]
    errno: int
    mounted: bool = False  # it begins with a read-only mount whose lease is gone
    short: bool = False  # the daemon tries it at its start

    def tried(self, subject: Subject) -> int:
        """The errno, or 0 if nothing has refused it. Raises Absent."""
        for _ in range(TRIES):
            try:
                self.go(subject)
                return 0
            except OSError as error:
                number = error.errno or errno.EIO
            if number == self.errno:
                break
            time.sleep(0.2)
        return number


@contextmanager
def _absent_on(*numbers: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno in numbers:
            raise Absent from error
        raise


def _mount(flags: int, it: Subject) -> None:
    with _absent_on(errno.ENODEV):
        libc("mount", it.path, it.place, it.fstype, flags, None)
    libc("umount2", it.place, MNT_DETACH)


def _fsmount(it: Subject, command: int = _CREATE, flags: int = 0, option: bytes = b"rw") -> None:
    with _absent_on(errno.ENODEV):
        context = libc("syscall", calls.FSOPEN, it.fstype, 1)
    with closed(context):
        libc("syscall", calls.FSCONFIG, context, _SET_STRING, b"source", it.path, 0)
        libc("syscall", calls.FSCONFIG, context, _SET_FLAG, option, None, 0)
        libc("syscall", calls.FSCONFIG, context, command, None, None, 0)
        os.close(libc("syscall", calls.FSMOUNT, context, flags, 0))


def _into_namespace(it: Subject) -> None:
    with suppress(OSError), _absent_on(errno.EINVAL):  # the flags are checked before the descriptor
        libc("syscall", calls.FSMOUNT, -1, _FSMOUNT_NAMESPACE, 0)
    _fsmount(it, flags=_FSMOUNT_NAMESPACE)


def _remount(it: Subject) -> None:
    libc("mount", None, it.place, None, _MS_REMOUNT, None)


def _reconfigure(it: Subject) -> None:
    with closed(libc("syscall", calls.FSPICK, AT_FDCWD, it.place, 0)) as context:
        libc("syscall", calls.FSCONFIG, context, _SET_FLAG, b"rw", None, 0)
        libc("syscall", calls.FSCONFIG, context, _RECONFIGURE, None, None, 0)


def _clone(it: Subject) -> None:
    with closed(libc("syscall", calls.OPEN_TREE, AT_FDCWD, it.place, _OPEN_TREE_CLONE)) as tree:
        libc("syscall", calls.MOVE_MOUNT, tree, b"", AT_FDCWD, it.place, _F_EMPTY_PATH)
    libc("umount2", it.place, MNT_DETACH)


def _open(flags: int, it: Subject) -> None:
    os.close(os.open(it.path, flags))


def _open_by_ring(it: Subject) -> None:
    with _absent_on(errno.ENOSYS, errno.EPERM), calls.ring():  # EPERM: kernel.io_uring_disabled
        pass
    os.close(calls.open_by_ring(it.path, os.O_RDWR))


def _swap(it: Subject) -> None:
    with _absent_on(errno.ENOSYS):
        libc("swapon", it.path, 0)  # past the gate it fails for want of a signature


def free_loop() -> str:
    """The path of a loop device without a file. Raises OSError."""
    with closed(os.open("/dev/loop-control", os.O_RDWR)) as control:
        return f"/dev/loop{fcntl.ioctl(control, _LOOP_CTL_GET_FREE)}"


def attach(loop: int, file: int) -> None:
    """Give a loop device a file until its last close. Raises OSError."""
    fcntl.ioctl(loop, _LOOP_CONFIGURE, struct.pack("I56xI240x", file, _AUTOCLEAR))


def _loop(how: Callable[[int, int], None], it: Subject) -> None:
    with closed(os.open(it.path, os.O_RDONLY)) as file, closed(os.open(free_loop(), os.O_RDONLY)) as loop:
        how(loop, file)
        fcntl.ioctl(loop, _LOOP_CLR_FD)


def _map(it: Subject) -> None:
    def message(target: bytes = b"") -> bytearray:
        head = (4, 0, 0, _DM_HEAD + len(target), _DM_HEAD, bool(target), f"{SCRATCH}-{os.getpid()}".encode())
        return bytearray(struct.pack("6I24x264s", *head) + target)

    with _absent_on(errno.ENOENT, errno.ENODEV):
        control = os.open("/dev/mapper/control", os.O_RDWR)
    with closed(control):
        fcntl.ioctl(control, _DM_CREATE, message())
        try:
            fcntl.ioctl(control, _DM_LOAD, message(struct.pack("QQ8x16s32s", 0, 8, b"linear", f"{it.dev} 0".encode())))
        finally:
            _when_idle(lambda: fcntl.ioctl(control, _DM_REMOVE, message()))


def _array(it: Subject) -> None:
    """Documentation/admin-guide/md.rst. The kernel opens the member itself, where it cannot ask."""
    # By number: Linux 6.18 and 7.3 keep an array that was made by name. If the number is taken, this fails.
    number = next(each for each in range(_FIRST_MD, 1 << 20) if not Path(f"/sys/block/md{each}").exists())
    with _own_node(DevNum(_MD_MAJOR, number)) as node:
        with _absent_on(errno.ENOENT):
            Path("/sys/module/md_mod/parameters/new_array").write_text(f"md{number}")
        array = os.open(node, os.O_RDONLY)
    with closed(array):
        try:
            Path(f"/sys/block/md{number}/md/new_dev").write_text(str(it.dev))
        finally:
            # Not by "clear" in array_state: that write can hang for ever in kernels without commit 2aa72276fab9
            # ("md: fix array_state=clear sysfs deadlock"), such as 6.18.15.
            _when_idle(lambda: fcntl.ioctl(array, _STOP_ARRAY))


@contextmanager
def _own_node(dev: DevNum) -> Iterator[Path]:
    """In a container or a chroot, a new device gets no node in /dev by itself."""
    node = Path(f"/dev/.{SCRATCH}-{os.urandom(8).hex()}")
    os.mknod(node, stat.S_IFBLK | 0o600, os.makedev(*dev))
    try:
        yield node
    finally:
        node.unlink()


def _when_idle(remove: Callable[[], object]) -> None:
    """udev opens each new device for a moment."""
    for _ in range(100):
        try:
            remove()
            return
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
        time.sleep(0.05)
    remove()


def _resize(it: Subject) -> None:
    partition = C.create_string_buffer(struct.pack("qqi132x", 4096, 4096, 1))
    with closed(os.open(it.path, os.O_RDONLY)) as disk:
        fcntl.ioctl(disk, _BLKPG, struct.pack("iiiP", _RESIZE, 0, 152, C.addressof(partition)))


def _call_32(number: int, *arguments: int | bytes) -> None:
    with _absent_on(errno.ENOSYS):
        calls.call_32(number, *arguments)


def _mount_32(it: Subject) -> None:
    _call_32(_MOUNT_32, it.path, it.place, it.fstype, 0, 0)
    libc("umount2", it.place, MNT_DETACH)


_MOUNT, _SUPERBLOCK, _OPEN = BY_DAEMON[Op.SB_MOUNT], BY_DAEMON[Op.SB_ALLOC], BY_DAEMON[Op.FILE_OPEN]
WAYS = (
    Way("mount(2)", partial(_mount, 0), _MOUNT, short=True),
    Way("mount(2), read-only", partial(_mount, MS_RDONLY), _MOUNT),
    Way("mount(2), 32-bit", _mount_32, _MOUNT),
    Way("fsconfig create", _fsmount, _SUPERBLOCK, short=True),
    Way("fsconfig create exclusive", partial(_fsmount, command=_CREATE_EXCL), _SUPERBLOCK),
    Way("fsmount into a namespace", _into_namespace, _SUPERBLOCK),
    Way("open for writing", partial(_open, os.O_WRONLY), _OPEN, short=True),
    Way("open exclusively", partial(_open, os.O_EXCL), _OPEN),
    Way("open for ioctls", partial(_open, os.O_ACCMODE), _OPEN),
    Way("open, 32-bit", lambda it: _call_32(_OPEN_32, it.path, os.O_WRONLY), _OPEN),
    Way("open by io_uring", _open_by_ring, _OPEN),
    Way("swapon", _swap, _OPEN),
    Way("loop device", partial(_loop, attach), BY_DAEMON[Op.LOOP]),
    Way(
        "loop device, 32-bit",
        partial(_loop, lambda loop, file: _call_32(_IOCTL_32, loop, _LOOP_SET_FD, file)),
        errno.EPERM,
    ),
    Way("device-mapper table", _map, BY_DAEMON[Op.FILE_IOCTL]),
    Way("md array member", _array, BY_TABLE),
    Way("partition resize", _resize, BY_DAEMON[Op.PARTITION]),
    Way("fsconfig joins a mount", partial(_fsmount, option=b"ro"), BY_TABLE, mounted=True),
    Way("fsconfig reconfigure", _reconfigure, BY_TABLE, mounted=True),
    Way("remount read-write", _remount, BY_TABLE, mounted=True),
    Way("open_tree and move_mount", _clone, BY_TABLE, mounted=True),
)
