# SPDX-License-Identifier: GPL-2.0-or-later
"""The shared LUNs, and the labels and superblocks on them."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from tools.rig import labels, many_luns
from tools.rig.array import Array
from tools.simulation.scheduler import world

SECTORS = 32768
MIRROR_UUID = bytes(range(1, 17))
MIRRORS = ("md", "btrfs")
STACKS = ("disks", "partitions", "volumes", "multipath", *MIRRORS)
TAKEOVERS = ("none", "cut", "reserve")
STRANGER = "host-9"  # a machine outside the cluster


@dataclass(frozen=True)
class Setup:
    """The cluster of one run. ``install_s``: for so long, the first node runs without the product."""

    stack: str = "disks"
    takeover: str = "none"
    nodes: int = 2
    ttl_s: int = 30
    wait_s: int = 0
    install_s: float = 0.0
    volumes: int = 2  # of the stack "volumes"
    agents: str = ""  # each node has a fence agent, which runs "by-hand" or "on-demand"
    lio: bool = False  # the storage array is LIO
    ruled: bool = True  # a rule enforces on the LUNs, and not the default
    nameless: str = ""  # each node also has two virtio disks with such content: a shared one, and a template's copy


class Mark(NamedTuple):
    """An MMP block that its host rewrites every second."""

    host: str
    since_s: float


class Lun:
    """``labels`` has bytes by their offset. ``events`` grows while it is a working half of a mirror."""

    def __init__(self, number: int) -> None:
        self.name = many_luns.name(number)
        self.array = Array()
        self.gateways: dict[str, Array] = {}  # by node; each keeps its own reservations
        self.labels: dict[int, bytes] = {}
        self.partitions: list[tuple[int, int]] = []
        self.marks: dict[int, Mark] = {}  # by the first sector of their filesystems
        self.events = 0
        self._mounts = Counter[int]()  # of each ext4, by its first sector

    def array_of(self, login: str) -> Array:
        """Find the reservations that hold for a login, or a node."""
        return self.gateways.get(login.partition(",")[0], self.array)

    def read(self, offset: int, length: int) -> bytes:
        data = bytearray(length)
        if labels.MD_AT in self.labels:
            self.labels[labels.MD_AT] = labels.md_label(MIRROR_UUID, events=self.events)
        now_s = int(time.time())
        marks = [(start * 512, labels.ext4_with_mmp(mark.host, now_s, now_s)) for start, mark in self.marks.items()]
        for at, label in (*self.labels.items(), *marks):
            if offset - len(label) < at < offset + length:
                piece = label[max(0, offset - at) : offset + length - at]
                data[max(0, at - offset) : max(0, at - offset) + len(piece)] = piece
        return bytes(data)

    @contextlib.contextmanager
    def marked(self, start: int, host: str) -> Iterator[None]:
        self.marks[start] = Mark(host, world.now)
        yield
        del self.marks[start]

    def mark_ext4(self, start: int, *, mounted: bool) -> None:
        self._mounts[start] += mounted
        uuid = f"{self.name[-1]} {start}".encode()
        head = labels.ext4_head(uuid, mounts=self._mounts[start], mounted_s=int(time.time()), needs_recovery=mounted)
        self.labels[start * 512] = head

    def partition(self, border: int) -> None:
        """Make two partitions that meet at this sector."""
        self.partitions = [(labels.FIRST, border - labels.FIRST), (border, SECTORS - border)]
        self.labels = {labels.MBR_AT: labels.mbr(*self.partitions)}


class TemplateLun(Lun):
    """A LUN made from a template. Its filesystem changes only where the real one does."""

    def __init__(self, number: int = 7, kind: str = "ext4", uuid: bytes = b"template") -> None:
        super().__init__(number)
        self.kind = kind
        self._changes = itertools.count(1000 * number)
        self.format(uuid)

    def format(self, uuid: bytes) -> None:
        self.uuid = uuid
        self.labels = self._content(0) if uuid else {}

    def write(self) -> None:
        self.labels = self._content(next(self._changes))

    def mark_ext4(self, start: int, *, mounted: bool) -> None:
        if self.uuid and self.kind != "btrfs":
            self.write()

    def _content(self, change: int) -> dict[int, bytes]:
        ext4 = labels.ext4_head(self.uuid, mounts=change, mounted_s=int(time.time()) if change else 0)
        return {
            "ext4": {0: ext4},
            "xfs": {0: labels.xfs_head(self.uuid), labels.XFS_LOG_AT: labels.xfs_log(1 + change % 100, change)},
            "btrfs": {labels.BTRFS_AT: labels.btrfs_label(self.uuid, 1, generation=change)},
            "lvm": {0: labels.lvm_head({0: 0}), labels.FIRST * 512: ext4},
        }[self.kind]


def make_nameless(setup: Setup) -> list[list[Lun]]:
    """Make the virtio disks of each node: the shared one, and its copy of a template."""
    if not setup.nameless:
        return [[]] * setup.nodes
    shared = TemplateLun(7, setup.nameless, b"shared")
    return [[shared, TemplateLun(8 + number, setup.nameless)] for number in range(setup.nodes)]


def make_luns(stack: str, volumes: int) -> list[Lun]:
    luns = [Lun(number) for number in range(2 if stack in ("disks", *MIRRORS) else 1)]
    if stack == "partitions":
        luns[0].partition(SECTORS // 2)
    elif stack == "volumes":
        luns[0].labels[0] = labels.lvm_head({number: number for number in range(volumes)})
    elif stack == "btrfs":
        label_btrfs(luns[:1])
    elif stack == "md":
        for lun in luns:
            lun.labels[labels.MD_AT] = labels.md_label(MIRROR_UUID)
    return luns


def label_btrfs(members: list[Lun]) -> None:
    for devid, lun in enumerate(members, 1):
        lun.labels[labels.BTRFS_AT] = labels.btrfs_label(MIRROR_UUID, len(members), devid=devid)
