# SPDX-License-Identifier: GPL-2.0-or-later
"""The ioctls of /dev/zfs: those of a caller that hands disks to ZFS, and our own about imported pools.

Nothing in sysfs leads from a pool to its disks. The places in ``zfs_cmd_t`` (include/sys/zfs_ioctl.h) are the same in
OpenZFS 2.0 to 2.4. Every function here may wait for a lock of ZFS, so none is for the loop.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path

from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.storage.pools import nvlist
from enforcer.storage.pools.nvlist import Nvlist
from enforcer.util.escape import from_bytes

_CONFIGS = 0x5A04
_STATS = 0x5A05
_COMMAND_BYTES = 32768  # more than any version reads
_NAME_BYTES = 4096
_SHOWN_BYTES = 64
_ANSWER_AT = 4112  # zc_nvlist_dst and its size
_CONFIG_AT = 12600  # zc_nvlist_conf and its size
_COOKIE_AT = 12616
_MAX_CONFIG_BYTES = 16 << 20  # of a configuration; one disk takes about 1 KiB
_KSTATS = "proc/spl/kstat/zfs"


class ZfsCommand(IntEnum):
    """The ioctls about which the gate asks (``bpf/pools.h``)."""

    CREATE = 0x5A00
    IMPORT = 0x5A02
    TRYIMPORT = 0x5A06
    ADD = 0x5A0B
    ONLINE = 0x5A0D
    ATTACH = 0x5A0E
    CLEAR = 0x5A21
    REOPEN = 0x5A3D


@dataclass(frozen=True, slots=True)
class ZfsConfig:
    """The disks of a pool, by their paths. ``pool`` is None if the configuration names only new disks."""

    pool: Pool | None = None
    disks: tuple[bytes, ...] = ()
    auxiliary: tuple[bytes, ...] = ()  # spares and cache disks


def zfs_pool(guid: int, name: bytes) -> Pool:
    return Pool(PoolKind.ZFS, str(guid), from_bytes(name[:_SHOWN_BYTES]))


def parse_config(config: Nvlist) -> ZfsConfig:
    """Read the configuration of a pool, or a tree of new disks."""
    tree = config.get(b"vdev_tree", config)
    if not isinstance(tree, dict):
        return ZfsConfig()
    guid = config.get(b"pool_guid")
    name = config.get(b"name")
    pool = zfs_pool(guid, name) if isinstance(guid, int) and isinstance(name, bytes) else None
    return ZfsConfig(pool, tuple(_paths(tree, b"children")), (*_paths(tree, b"spares"), *_paths(tree, b"l2cache")))


def _paths(vdev: Nvlist, key: bytes) -> Iterator[bytes]:
    below = vdev.get(key)
    for each in below if isinstance(below, list) else ():
        path = each.get(b"path")
        if each.get(b"type") == b"disk" and isinstance(path, bytes):
            yield path
        yield from _paths(each, b"children")


def read_command(tid: int, address: int, proc: Path = Path("/proc")) -> tuple[bytes, ZfsConfig]:
    """Read the pool's name and the configuration from the memory of a caller. Raises OSError, ValueError."""
    with (proc / str(tid) / "mem").open("rb", buffering=0) as memory:
        try:
            command = os.pread(memory.fileno(), _COOKIE_AT, address)
            at, size = struct.unpack_from("=QQ", command, _CONFIG_AT)
            if size > _MAX_CONFIG_BYTES:
                raise ValueError(f"the configuration says that it is {size} bytes long")
            config = parse_config(nvlist.parse_native(os.pread(memory.fileno(), size, at))) if size else ZfsConfig()
        except (struct.error, OverflowError) as error:
            raise ValueError(f"the command lies in memory that is not there: {error}") from None
    return command[:_NAME_BYTES].partition(b"\0")[0], config


class ImportedPools:
    """Asks ZFS about the pools of this node."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root
        self._last: tuple[list[str], int, dict[bytes, ZfsConfig]] = [], 0, {}

    def configs(self) -> dict[bytes, ZfsConfig]:
        """Return the imported pools by name, without their auxiliary disks.

        Raises OSError, ValueError.

        The answer costs nothing while ZFS's generation stays the same. A read-only import does not raise that number,
        so the names are compared too.
        """
        names = self._names()
        if not names:
            return {}
        before, generation, configs = self._last
        with contextlib.suppress(FileExistsError):
            answer, generation = self._ioctl(_CONFIGS, b"", generation if names == before else 0)
            configs = {name: parse_config(each) for name, each in answer.items() if isinstance(each, dict)}
            self._last = names, generation, configs
        return configs

    def full_config(self, name: bytes) -> ZfsConfig:
        """Describe one pool with its auxiliary disks. Raises OSError, ValueError.

        An export fails at that moment, so this is only for a command that works on the pool anyway.
        """
        return parse_config(self._ioctl(_STATS, name, 0)[0])

    def is_suspended(self, name: bytes) -> bool:
        """Return True if a pool has lost too many disks, and waits for ``zpool clear``.

        Raises OSError.
        """
        try:
            return (self._root / _KSTATS / os.fsdecode(name) / "state").read_bytes().startswith(b"SUSPENDED")
        except FileNotFoundError:
            return False

    def _names(self) -> list[str]:
        try:
            with os.scandir(self._root / _KSTATS) as entries:
                return sorted(entry.name for entry in entries if entry.is_dir())
        except FileNotFoundError:
            return []

    def _ioctl(self, number: int, name: bytes, cookie: int) -> tuple[Nvlist, int]:
        size = 1 << 16
        with (self._root / "dev/zfs").open("rb", buffering=0) as control:
            while size <= _MAX_CONFIG_BYTES:
                answer = ctypes.create_string_buffer(size)
                command = bytearray(name[: _NAME_BYTES - 1].ljust(_COMMAND_BYTES, b"\0"))
                struct.pack_into("=QQ", command, _ANSWER_AT, ctypes.addressof(answer), size)
                struct.pack_into("=Q", command, _COOKIE_AT, cookie)
                try:
                    fcntl.ioctl(control, number, command)
                except OSError as error:
                    if error.errno != errno.ENOMEM:
                        raise
                    size *= 4
                else:
                    return nvlist.parse_native(answer.raw), struct.unpack_from("=Q", command, _COOKIE_AT)[0]
        raise ValueError(f"the configuration is longer than {_MAX_CONFIG_BYTES} bytes")
