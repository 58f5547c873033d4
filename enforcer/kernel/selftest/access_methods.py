# SPDX-License-Identifier: GPL-2.0-or-later
"""The methods of bringing a device into use.

Each raises OSError if it is refused, and ends the use if it is not.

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
from enforcer.kernel.selftest import DAEMON_ERRNOS, SCRATCH, TABLE_ERRNO, calls
from enforcer.kernel.selftest.calls import AT_FDCWD, closing_fd, libc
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


class MethodUnavailable(Exception):
    """This kernel does not support the access method."""


@dataclass(frozen=True, slots=True)
class SelfTestTarget:
    """The device, the type of its filesystem, and a directory to mount it on."""

    path: bytes
    dev: DevNum
    fstype: bytes
    mount_point: bytes


@dataclass(frozen=True, slots=True)
class AccessMethod:
    """One method of using a device. ``errno`` is the expected refusal."""

    name: str
    action: Callable[[SelfTestTarget], object]
    errno: int
    needs_mount: bool = False  # it begins with a read-only mount whose lease is gone
    at_startup: bool = False  # the daemon tries it at its start

    def attempt(self, subject: SelfTestTarget) -> int:
        """Try the method, and return the errno, or 0 if nothing refused it.

        Raises MethodUnavailable.
        """
        for _ in range(TRIES):
            try:
                self.action(subject)
                return 0
            except OSError as error:
                number = error.errno or errno.EIO
            if number == self.errno:
                break
            time.sleep(0.2)
        return number


@contextmanager
def _unavailable_on(*numbers: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno in numbers:
            raise MethodUnavailable from error
        raise


def _mount(flags: int, device: SelfTestTarget) -> None:
    with _unavailable_on(errno.ENODEV):
        libc("mount", device.path, device.mount_point, device.fstype, flags, None)
    libc("umount2", device.mount_point, MNT_DETACH)


def _fsmount(device: SelfTestTarget, command: int = _CREATE, flags: int = 0, option: bytes = b"rw") -> None:
    with _unavailable_on(errno.ENODEV):
        context = libc("syscall", calls.FSOPEN, device.fstype, 1)
    with closing_fd(context):
        libc("syscall", calls.FSCONFIG, context, _SET_STRING, b"source", device.path, 0)
        libc("syscall", calls.FSCONFIG, context, _SET_FLAG, option, None, 0)
        libc("syscall", calls.FSCONFIG, context, command, None, None, 0)
        os.close(libc("syscall", calls.FSMOUNT, context, flags, 0))


def _fsmount_into_namespace(device: SelfTestTarget) -> None:
    with suppress(OSError), _unavailable_on(errno.EINVAL):  # the flags are checked before the descriptor
        libc("syscall", calls.FSMOUNT, -1, _FSMOUNT_NAMESPACE, 0)
    _fsmount(device, flags=_FSMOUNT_NAMESPACE)


def _remount(device: SelfTestTarget) -> None:
    libc("mount", None, device.mount_point, None, _MS_REMOUNT, None)


def _reconfigure(device: SelfTestTarget) -> None:
    with closing_fd(libc("syscall", calls.FSPICK, AT_FDCWD, device.mount_point, 0)) as context:
        libc("syscall", calls.FSCONFIG, context, _SET_FLAG, b"rw", None, 0)
        libc("syscall", calls.FSCONFIG, context, _RECONFIGURE, None, None, 0)


def _clone(device: SelfTestTarget) -> None:
    with closing_fd(libc("syscall", calls.OPEN_TREE, AT_FDCWD, device.mount_point, _OPEN_TREE_CLONE)) as tree:
        libc("syscall", calls.MOVE_MOUNT, tree, b"", AT_FDCWD, device.mount_point, _F_EMPTY_PATH)
    libc("umount2", device.mount_point, MNT_DETACH)


def _open(flags: int, device: SelfTestTarget) -> None:
    os.close(os.open(device.path, flags))


def _open_by_ring(device: SelfTestTarget) -> None:
    with _unavailable_on(errno.ENOSYS, errno.EPERM), calls.ring():  # EPERM: kernel.io_uring_disabled
        pass
    os.close(calls.open_by_ring(device.path, os.O_RDWR))


def _swap(device: SelfTestTarget) -> None:
    with _unavailable_on(errno.ENOSYS):
        libc("swapon", device.path, 0)  # past the gate it fails for want of a signature


def find_free_loop() -> str:
    """Return the path of a loop device without a file. Raises OSError."""
    with closing_fd(os.open("/dev/loop-control", os.O_RDWR)) as control:
        return f"/dev/loop{fcntl.ioctl(control, _LOOP_CTL_GET_FREE)}"


def attach(loop: int, file: int) -> None:
    """Give a loop device a file until its last close. Raises OSError."""
    fcntl.ioctl(loop, _LOOP_CONFIGURE, struct.pack("I56xI240x", file, _AUTOCLEAR))


def _attach_loop(attach_file: Callable[[int, int], None], device: SelfTestTarget) -> None:
    with (
        closing_fd(os.open(device.path, os.O_RDONLY)) as file,
        closing_fd(os.open(find_free_loop(), os.O_RDONLY)) as loop,
    ):
        attach_file(loop, file)
        fcntl.ioctl(loop, _LOOP_CLR_FD)


def _load_dm_table(device: SelfTestTarget) -> None:
    def message(target: bytes = b"") -> bytearray:
        head = (4, 0, 0, _DM_HEAD + len(target), _DM_HEAD, bool(target), f"{SCRATCH}-{os.getpid()}".encode())
        return bytearray(struct.pack("6I24x264s", *head) + target)

    with _unavailable_on(errno.ENOENT, errno.ENODEV):
        control = os.open("/dev/mapper/control", os.O_RDWR)
    with closing_fd(control):
        fcntl.ioctl(control, _DM_CREATE, message())
        try:
            fcntl.ioctl(
                control, _DM_LOAD, message(struct.pack("QQ8x16s32s", 0, 8, b"linear", f"{device.dev} 0".encode()))
            )
        finally:
            _retry_while_busy(lambda: fcntl.ioctl(control, _DM_REMOVE, message()))


def _add_md_member(device: SelfTestTarget) -> None:
    """Add the device to a new md array (Documentation/admin-guide/md.rst).

    The kernel opens the member itself, where it cannot ask.
    """
    # By number: Linux 6.18 and 7.3 keep an array that was made by name. If the number is taken, this fails.
    number = next(each for each in range(_FIRST_MD, 1 << 20) if not Path(f"/sys/block/md{each}").exists())
    with _temporary_node(DevNum(_MD_MAJOR, number)) as node:
        with _unavailable_on(errno.ENOENT):
            Path("/sys/module/md_mod/parameters/new_array").write_text(f"md{number}")
        array = os.open(node, os.O_RDONLY)
    with closing_fd(array):
        try:
            Path(f"/sys/block/md{number}/md/new_dev").write_text(str(device.dev))
        finally:
            # Not by "clear" in array_state: that write can hang for ever in kernels without commit 2aa72276fab9
            # ("md: fix array_state=clear sysfs deadlock"), such as 6.18.15.
            _retry_while_busy(lambda: fcntl.ioctl(array, _STOP_ARRAY))


@contextmanager
def _temporary_node(dev: DevNum) -> Iterator[Path]:
    """Create a temporary device node.

    In a container or a chroot, a new device gets no node in /dev by itself.
    """
    node = Path(f"/dev/.{SCRATCH}-{os.urandom(8).hex()}")
    os.mknod(node, stat.S_IFBLK | 0o600, os.makedev(*dev))
    try:
        yield node
    finally:
        node.unlink()


def _retry_while_busy(remove: Callable[[], object]) -> None:
    """Repeat ``remove`` after EBUSY, because udev opens each new device for a moment."""
    for _ in range(100):
        try:
            remove()
            return
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
        time.sleep(0.05)
    remove()


def _resize(device: SelfTestTarget) -> None:
    partition = C.create_string_buffer(struct.pack("qqi132x", 4096, 4096, 1))
    with closing_fd(os.open(device.path, os.O_RDONLY)) as disk:
        fcntl.ioctl(disk, _BLKPG, struct.pack("iiiP", _RESIZE, 0, 152, C.addressof(partition)))


def _call_32(number: int, *arguments: int | bytes) -> None:
    with _unavailable_on(errno.ENOSYS):
        calls.call_32(number, *arguments)


def _mount_32(device: SelfTestTarget) -> None:
    _call_32(_MOUNT_32, device.path, device.mount_point, device.fstype, 0, 0)
    libc("umount2", device.mount_point, MNT_DETACH)


_MOUNT, _SUPERBLOCK, _OPEN = DAEMON_ERRNOS[Op.SB_MOUNT], DAEMON_ERRNOS[Op.SB_ALLOC], DAEMON_ERRNOS[Op.FILE_OPEN]
ACCESS_METHODS = (
    AccessMethod("mount(2)", partial(_mount, 0), _MOUNT, at_startup=True),
    AccessMethod("mount(2), read-only", partial(_mount, MS_RDONLY), _MOUNT),
    AccessMethod("mount(2), 32-bit", _mount_32, _MOUNT),
    AccessMethod("fsconfig create", _fsmount, _SUPERBLOCK, at_startup=True),
    AccessMethod("fsconfig create exclusive", partial(_fsmount, command=_CREATE_EXCL), _SUPERBLOCK),
    AccessMethod("fsmount into a namespace", _fsmount_into_namespace, _SUPERBLOCK),
    AccessMethod("open for writing", partial(_open, os.O_WRONLY), _OPEN, at_startup=True),
    AccessMethod("open exclusively", partial(_open, os.O_EXCL), _OPEN),
    AccessMethod("open for ioctls", partial(_open, os.O_ACCMODE), _OPEN),
    AccessMethod("open, 32-bit", lambda device: _call_32(_OPEN_32, device.path, os.O_WRONLY), _OPEN),
    AccessMethod("open by io_uring", _open_by_ring, _OPEN),
    AccessMethod("swapon", _swap, _OPEN),
    AccessMethod("loop device", partial(_attach_loop, attach), DAEMON_ERRNOS[Op.LOOP]),
    AccessMethod(
        "loop device, 32-bit",
        partial(_attach_loop, lambda loop, file: _call_32(_IOCTL_32, loop, _LOOP_SET_FD, file)),
        errno.EPERM,
    ),
    AccessMethod("device-mapper table", _load_dm_table, DAEMON_ERRNOS[Op.FILE_IOCTL]),
    AccessMethod("md array member", _add_md_member, TABLE_ERRNO),
    AccessMethod("partition resize", _resize, DAEMON_ERRNOS[Op.PARTITION]),
    AccessMethod("fsconfig joins a mount", partial(_fsmount, option=b"ro"), TABLE_ERRNO, needs_mount=True),
    AccessMethod("fsconfig reconfigure", _reconfigure, TABLE_ERRNO, needs_mount=True),
    AccessMethod("remount read-write", _remount, TABLE_ERRNO, needs_mount=True),
    AccessMethod("open_tree and move_mount", _clone, TABLE_ERRNO, needs_mount=True),
)
