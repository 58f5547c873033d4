# SPDX-License-Identifier: GPL-2.0-or-later
"""The stages for pods on a node without a kernel, whose second disk holds an ext4 that a test can make dirty."""

from __future__ import annotations

import struct
from dataclasses import replace

from lab_court import Court, mount
from lab_node import SECOND, B

from enforcer.daemon.kubernetes.pod_stage import PodStage
from enforcer.daemon.kubernetes.replay_stage import ReplayStage
from enforcer.daemon.requests.judge import NO_PODS
from enforcer.daemon.usage.temporary_flags import TemporaryReadOnlyFlags
from enforcer.kernel.abi import AskFlag
from tools.rig.disks import Does


class Snapshot:
    """``replays`` has, for each replay, the mode of the lease and the device's flag at that moment."""

    def __init__(self, court: Court, find, target: str) -> None:
        node = court.node
        self.court = court
        self.node = node
        self.replays = []
        self.during_replay = self.unmounted
        self._target = target.encode()
        self._ro = node.sysfs / "sys/dev/block" / str(SECOND) / "ro"
        node.disks.first[Does.SETRO, SECOND] = lambda: self._set_flag(b"1")
        node.disks.first[Does.SETRW, SECOND] = lambda: self._set_flag(b"0")
        self._ro.write_text("0\n")
        self.flags = TemporaryReadOnlyFlags(
            node.devices.catalogue, node.leases.uses, node.leases.readers, node.disks, node.sysfs
        )
        stage = PodStage(find, node.devices.catalogue, self.flags, node.disks)
        replays = ReplayStage(node.leases, self.flags, node.disks, self._replay)
        court.pods = replace(NO_PODS, recognise=stage.recognise, share=stage.share, replay=replays.judge)
        self.mounted()

    def _set_flag(self, flag: bytes) -> None:
        with self._ro.open("r+b") as file:  # as in sysfs, another thread never finds it empty
            file.write(flag)

    def mounted(self, count: int = 1) -> None:
        """Write the superblock of an ext4 during its mount with this number."""
        self.node.disks.write(SECOND, 1024 + 0x34, struct.pack("<H2x2s", count, b"\x53\xef"))
        self.node.disks.write(SECOND, 1024 + 0x5C, struct.pack("<II", 4, 4))

    def unmounted(self) -> None:
        self.node.disks.write(SECOND, 1024 + 0x60, bytes(4))

    def _replay(self, _dev, _fstype, options) -> None:
        self.options = options
        self.replays.append((self.mode, self.read_only))
        self.during_replay()

    @property
    def mode(self):
        held = self.node.leases.get(B)
        return held and held.lease.mode

    @property
    def read_only(self) -> bool:
        return self._ro.read_text() == "1\n"

    async def read(self, flags: int = 0, **more):
        """Judge the pod's read-only mount. Returns its intent and its verdict."""
        return await self.court.judging(mount(target=self._target, flags=AskFlag.READ_ONLY | flags, **more))
