# SPDX-License-Identifier: GPL-2.0-or-later
"""The files that the kernel's NFS server holds open for its clients. They stay open after an unexport.

NFSv4 lists them for each client (states_show and client_info_show in fs/nfsd/nfs4state.c). Of NFSv3, only the locks
last, and /proc/locks shows them all as lockd's (lock_get_status in fs/locks.c). Both lists name a filesystem by the
number of its superblock, as mountinfo does, so a subvolume of btrfs makes no difference.
"""

from __future__ import annotations

import errno
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from enforcer.model.disks.resource import DevNum
from enforcer.storage.sysfs import Unreadable, children, read_bytes
from enforcer.umount.users.lookup import read
from enforcer.util.escape import for_terminal

_NFSD = "/proc/fs/nfsd"
_NAME_LIMIT = 80
_STATE_BEGINS = re.compile(rb"^- 0x[0-9a-f]{32}: \{ type: ", re.MULTILINE)
# Only what stands before the file's name counts: the kernel escapes nothing in that.
_STATE = re.compile(rb'(\w+), (?:access: ([-rw]+), )?(?:deny: [-rw]+, )?superblock: "([0-9a-f]+):([0-9a-f]+):')
_LOCK = re.compile(rb"^\d+: +(?:-> +)?POSIX +\w+ +\w+ +(\d+) ([0-9a-f]+):([0-9a-f]+):", re.MULTILINE)
_WORDS = {b"lock": "locked", b"deleg": "delegated", b"layout": "with a pNFS layout"}


@dataclass(frozen=True, slots=True)
class NfsClient:
    """A client of NFSv4, and what it has. All texts are escaped."""

    number: str  # its directory in /proc/fs/nfsd/clients
    address: str
    name: str  # as it calls itself
    files: Counter[tuple[DevNum, str]]  # by filesystem, and by how it has them

    @property
    def expire_command(self) -> str:
        """The command that ends all that the client has, on every filesystem."""
        return f"echo expire >{_NFSD}/clients/{self.number}/ctl"


def clients(root: Path) -> Iterator[NfsClient]:
    """List those that hold a file. Raises Unreadable, as for everybody but root."""
    place = root / _NFSD.lstrip("/") / "clients"
    for number in filter(str.isdigit, children(place)):
        if files := parse_states(_read_all(f"{place}/{number}/states")):
            info = _read_all(f"{place}/{number}/info")
            address = _field(info, b"address").rpartition(":")[0].strip("[]")
            yield NfsClient(number, address or f"number {number}", _field(info, b"name"), files)


def parse_states(states: bytes) -> Counter[tuple[DevNum, str]]:
    """Count the states of a client that keep a file open. Whatever the bytes are, it raises nothing."""
    files = Counter[tuple[DevNum, str]]()
    for state in _STATE_BEGINS.split(states)[1:]:
        found = _STATE.match(state)
        if found and not state.endswith(b", admin-revoked }\n"):
            opened = "open for writing" if b"w" in (found[2] or b"") else "open for reading"
            files[_filesystem(found[3], found[4]), _WORDS.get(found[1], opened)] += 1
    return files


def locks_of_lockd(root: Path) -> Counter[DevNum]:
    """Count the locks of NFSv3 clients by filesystem, also those that are waited for. Raises Unreadable."""
    locks = _LOCK.findall(_read_all(f"{root}/proc/locks"))
    lockd = {pid for pid in {pid for pid, _, _ in locks} if _is_lockd(root / "proc" / pid.decode())}
    return Counter(_filesystem(major, minor) for pid, major, minor in locks if pid in lockd)


def unlock_command(mount_point: bytes) -> str:
    """Return the command that ends all clients' uses of a filesystem (write_unlock_fs, fs/nfsd/nfsctl.c).

    The kernel reads the path up to a blank, and knows octal escapes (qword_get in net/sunrpc/cache.c).
    """
    word = re.sub(rb"[^\w/.+-]", lambda odd: b"\\%03o" % odd[0][0], mount_point).decode()
    write = f"printf '%s\\n' '{word}'" if "\\" in word else f"echo {word}"
    return f"{write} >{_NFSD}/unlock_filesystem"


def _is_lockd(process: Path) -> bool:
    """Return True for the kernel's lockd thread, which has no command line."""
    return read_bytes(process / "comm") == b"lockd\n" and not _read_all(f"{process}/cmdline")


def _filesystem(major: bytes, minor: bytes) -> DevNum:
    return DevNum(int(major, 16), int(minor, 16))


def _field(info: bytes, key: bytes) -> str:
    """The kernel has written quotes, backslashes and all that is not printable as ``\\xNN``."""
    found = re.search(rb'^%s: "(.*)"$' % key, info, re.MULTILINE)
    return for_terminal(found[1].decode("ascii", "surrogateescape"), _NAME_LIMIT) if found else ""


def _read_all(path: str) -> bytes:
    """Read a list of any length. It is empty if its client or process has just gone. Raises Unreadable."""
    try:
        return read(path)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENXIO, errno.ESRCH):
            return b""
        raise Unreadable(f"cannot read {path}: {error.strerror}") from error
