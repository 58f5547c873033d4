# SPDX-License-Identifier: GPL-2.0-or-later
"""Names and descriptions of the protected resources and devices.

The unit of exclusion is the LUN, named by its hardware identity. What lies inside it (a partition, a logical volume) is
a path below that name. Two uses overlap if one path leads to, or through, the other: a writer of the whole disk
overlaps every partition, two partitions do not overlap. That is all the intent locking there is: a store reads the
whole subtree of a LUN and writes only if nothing in it has changed since.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from typing import Generic, NamedTuple, TypeVar

from enforcer.model.disks.extents import Extents

_T = TypeVar("_T")

#: What helps if nothing but the hardware's constants names a disk.
GIVE_A_NAME = "give it a name in [disks] of enforcer.toml"

#: The transports that a rule can name.
TRANSPORTS = ("iscsi", "fc", "sas", "nvme-fabrics", "rbd", "local")
OTHER_TRANSPORT = "other"  # surely none of those: nbd, ublk, DRBD
UNKNOWN_TRANSPORT = "unknown"  # perhaps any of those: the paths have gone
LOCAL_TRANSPORTS = frozenset({"local", "sas"})  # a server's own disks are SAS too


class DevNum(NamedTuple):
    """A block device number. It has no identity of its own: minors are reused at once."""

    major: int
    minor: int

    def __str__(self) -> str:
        return f"{self.major}:{self.minor}"

    @classmethod
    def parse(cls, text: str) -> DevNum:
        """Read ``8:0``, the form of /sys/dev/block and of every ``dev`` file in sysfs. Raises ValueError."""
        major, _, minor = text.strip().partition(":")
        return cls(int(major), int(minor))

    @classmethod
    def from_kernel(cls, dev: int) -> DevNum:
        """Split the kernel's own dev_t (include/linux/kdev_t.h: 12 bits of major, 20 of minor)."""
        return cls(dev >> 20, dev & 0xFFFFF)

    def to_kernel(self) -> int:
        """Return the kernel's own dev_t, as BPF programs see it."""
        return self.major << 20 | self.minor


@dataclass(frozen=True, slots=True, order=True)
class ResourceId:
    """The canonical LUN name and the path of a part inside it, such as ``wwn-0x5000c500/p1``."""

    lun: str
    path: tuple[str, ...] = ()

    def __str__(self) -> str:
        return "/".join((self.lun, *self.path))

    @classmethod
    def parse(cls, text: str) -> ResourceId:
        """Read what ``str()`` wrote. LUN names never hold a slash."""
        lun, *path = text.split("/")
        return cls(lun, tuple(path))

    def overlaps(self, other: ResourceId) -> bool:
        """Return True if one of the two lies in the other, or they are the same."""
        if self.lun != other.lun:
            return False
        shorter = min(len(self.path), len(other.path))
        return self.path[:shorter] == other.path[:shorter]

    def with_ancestors(self) -> list[ResourceId]:
        """List all resources that contain this one: the LUN first, itself last."""
        return [*_ancestors(self.lun, self.path[:-1]), self] if self.path else [self]


@lru_cache(maxsize=256)  # hundreds of volumes lie in the same disk
def _ancestors(lun: str, path: tuple[str, ...]) -> tuple[ResourceId, ...]:
    return tuple(ResourceId(lun, path[:length]) for length in range(len(path) + 1))


class ResourceSet:
    """A set of resources whose overlap check does not get slower with its size."""

    def __init__(self, resources: Iterable[ResourceId] = ()) -> None:
        self.all = frozenset(resources)
        self._ancestors = {whole for each in self.all for whole in each.with_ancestors()}

    def overlaps(self, resource: ResourceId) -> bool:
        """Return True if the resource overlaps one of the set."""
        return bool(self.all) and (resource in self._ancestors or not self.all.isdisjoint(resource.with_ancestors()))


class ResourceIndex(Generic[_T]):
    """Finds items by their resources. A search for one volume costs no more if its LUN has many."""

    def __init__(self, items: Iterable[tuple[ResourceId, _T]]) -> None:
        self._items: list[_T] = []
        self._exactly: dict[ResourceId, list[int]] = {}
        self._within: dict[ResourceId, list[int]] = {}
        for number, (resource, item) in enumerate(items):
            self._items.append(item)
            self._exactly.setdefault(resource, []).append(number)
            for whole in resource.with_ancestors():
                self._within.setdefault(whole, []).append(number)

    def overlapping(self, resources: Iterable[ResourceId]) -> list[_T]:
        """List the items that overlap one of these resources, in the order in which they were given."""
        numbers = set[int]()
        for resource in resources:
            around = (self._exactly.get(whole, ()) for whole in resource.with_ancestors())
            numbers.update(self._within.get(resource, ()), *around)
        return [self._items[number] for number in sorted(numbers)]


class Mode(StrEnum):
    """A lease mode, in the terms of the DLM (Documentation/filesystems/gfs2-glocks.rst)."""

    EX = "EX"  # ordinary filesystem, swap, raw write, mkfs
    CW = "CW"  # cluster filesystem with its own lock manager up
    PR = "PR"  # read-only, device write-protected

    def compatible(self, other: Mode) -> bool:
        """Return True if the modes can coexist. EX conflicts with all, and CW and PR with each other."""
        return self is other and self is not Mode.EX


class UseKind(StrEnum):
    """The kind of use that a caller wants; the values of ``on`` in a policy rule."""

    MOUNT = "mount"
    SWAP = "swap"
    WRITE_OPEN = "write-open"
    DM_LOAD = "dm-load"
    LOOP = "loop"
    UMOUNT = "umount"


@dataclass(frozen=True, slots=True)
class Device:
    """One block device as sysfs describes it at this moment, resolved down to the LUNs it lies on."""

    dev: DevNum
    name: str  # kernel name: sda1, dm-0, loop3
    resources: tuple[ResourceId, ...]  # what a use of it takes, sorted; empty for a device without storage below
    aliases: tuple[str, ...]  # what a rule's ``device`` masks are held against, canonical name first
    below: tuple[DevNum, ...] = ()  # the devices it stands on, nearest first
    size_bytes: int = 0
    system: str = ""  # why it can never be guarded ("holds /usr"), or empty
    attached_by: str = "local"  # transport that the hardware reports: one of TRANSPORTS
    carrier: bool = False  # a multipath map or path: opens are not uses
    problem: str = ""  # why it could not be resolved; such a device is denied, by name
    in_use: str = ""  # used on this node before enforcement began ("mounted at /srv"), or empty
    named_by: str = ""  # what its LUN's name was made from ("page 83h"), for people
    unidentified: str = ""  # why its name does not distinguish it from all other disks, or is this node's own
    former: tuple[ResourceId, ...] = ()  # what a node takes for a use of it that calls it otherwise
    twins: tuple[tuple[str, str], ...] = ()  # a LUN's given name, and its hardware's; ``resources`` have both
    model: str = ""  # of a disk, as it reports it
    renamed: tuple[tuple[str, str], ...] = ()  # a LUN, and a name of ``former`` that means the same LUN
    backing: tuple[
        tuple[str, str], ...
    ] = ()  # a LUN, and one that it is made of (DRBD): who names the first means both
    start: int | None = (
        None  # its first sector on its LUN, if it is one piece of it: a disk, a map of paths, a partition
    )
    extents: tuple[tuple[ResourceId, Extents], ...] = ()  # of those resources that are partitions or volumes
    lun_unknown: bool = False  # it lies on a LUN whose disks have gone, and which ``resources`` may lack
    transports: frozenset[str] = frozenset()  # of all disks that it lies on; ``attached_by`` names only one
    lacks_disk: bool = False  # its only problem is that a disk below it has vanished
    used_by_mount: bool = False  # the use of ``in_use`` is a mount
    used_read_only: bool = False  # and that mount cannot write
    late: bool = False  # it has a problem because a disk or a filesystem has not answered yet
    error_table: bool = False  # the old map of a volume, which the daemon has made fail all I/O

    @property
    def path(self) -> str:
        """The device file, for a command that people type; of a set, all its files.

        sysfs writes ``!`` for a slash.
        """
        return " ".join(f"/dev/{name.replace('!', '/')}" for name in self.name.split(", "))

    @property
    def all_transports(self) -> frozenset[str]:
        """The same as ``transports``, also for a device that was described without them."""
        if self.transports or not (self.resources or self.problem):
            return self.transports
        return frozenset({UNKNOWN_TRANSPORT if self.problem and self.attached_by == "local" else self.attached_by})
