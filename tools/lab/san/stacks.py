# SPDX-License-Identifier: GPL-2.0-or-later
"""A filesystem on a volume of the array, with one of the layers between them that people use."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from tools.lab.san.array import Volume
from tools.lab.san.cluster import San
from tools.lab.san.fabric import ISCSI
from tools.lab.san.initiator import Initiator
from tools.lab.story import Story

_KEY = "echo lab >/run/key"


class Layer(StrEnum):
    BARE = "bare"
    PARTITION = "partition"
    VOLUME = "volume"
    LUKS = "luks"


@dataclass(frozen=True, slots=True)
class Stack:
    """Its commands are the same on both nodes."""

    layer: Layer
    volume: Volume

    def __str__(self) -> str:
        return f"{self.layer} on {self.volume.transport}"

    @property
    def whole(self) -> str:
        return Initiator.device(self.volume)

    @property
    def device(self) -> str:
        name = self.volume.name
        others = {Layer.PARTITION: f"{self.whole}-part1", Layer.VOLUME: f"/dev/{name}/data"}
        return f"/dev/mapper/{name}" if self.layer is Layer.LUKS else others.get(self.layer, self.whole)

    @property
    def place(self) -> str:
        return f"/run/san/{self.volume.name}"

    @property
    def mount(self) -> str:
        """The command that mounts it. If it fails, it leaves nothing behind."""
        mount = f"mkdir -p {self.place} && mount -t ext4 {self.device} {self.place}"
        return f"{{ {self._open} && {{ {mount} || {{ {self._close}; false; }}; }}; }}"

    @property
    def umount(self) -> str:
        return f"{{ umount {self.place} && {self._close}; }}"

    @property
    def activate(self) -> str:
        """The command that a node runs at its boot."""
        return f"vgchange -qay --devices {self.whole} {self.volume.name}" if self.layer is Layer.VOLUME else "true"

    @property
    def _open(self) -> str:
        command = f"{_KEY} && cryptsetup open --type luks1 -d /run/key {self.whole} {self.volume.name}"
        return command if self.layer is Layer.LUKS else "true"

    @property
    def _close(self) -> str:
        return f"cryptsetup close {self.volume.name}" if self.layer is Layer.LUKS else "true"

    def make(self, san: San) -> None:
        """Make it on the first node, and show it to both. No lease is left. Raises NotAsTold, TooLate."""
        works, (one, two), name = Story(san, print).works, san.nodes, self.volume.name
        reread = f"kpartx -u -p -part {self.whole}" if self.volume.transport == ISCSI else f"partx -u {self.whole}"
        show = f"{reread} && udevadm settle" if self.layer is Layer.PARTITION else self.activate
        layer = {
            Layer.BARE: "true",
            Layer.PARTITION: f"echo 1MiB,32MiB | sfdisk -q --no-reread --no-tell-kernel {self.whole}",
            Layer.VOLUME: f"vgcreate -qy {name} {self.whole} && lvcreate -qy -L 32M -n data {name}",
            Layer.LUKS: f"{_KEY} && cryptsetup luksFormat -q --type luks1 --pbkdf-force-iterations 1000"
            f" {self.whole} /run/key",
        }[self.layer]
        mkfs = f"mkfs.ext4 -qF -E lazy_itable_init=0 {self.device}"
        works(one, f"{layer} && {show} && {self._open} && {mkfs} && udevadm settle && {self._close}", 120)
        san.wait_unleased(self.volume)
        works(two, show)
