# SPDX-License-Identifier: GPL-2.0-or-later
"""Judges whether a node had a reason to use a new lease.

A lease that skips its checks seldom does harm, because another machine must have the disk at that very moment.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from tools.simulation.etcd import Json
from tools.simulation.machine.block import Device, File
from tools.simulation.machine.kernel import Kernel
from tools.simulation.scheduler import world


@dataclass
class _Grant:
    """One lease in etcd. ``used``: its node has had a use there since. ``commands``: to its devices since then."""

    lun: str
    part: str
    at_s: float
    handover: bool
    used: bool = False
    commands: set[str] = field(default_factory=set)

    @property
    def is_checked(self) -> bool:
        """Tell whether the cached blocks have gone, and the marks were read. Those of a hand-over are the guest's."""
        return "flush" in self.commands and (self.handover or "marks" in self.commands)

    def covers(self, device: Device) -> bool:
        return device.lun is not None and device.lun.name == self.lun and self.part in ("", device.part)


class Beliefs:
    """Goes by etcd's leases, the guard tables, the commands to the disks and the open files."""

    def __init__(self) -> None:
        self._grants: dict[tuple[str, str], _Grant] = {}  # by boot and key

    def follow(self, leases: Mapping[str, Json], kernels: Sequence[Kernel]) -> None:
        """Note new leases, and the uses under them."""
        before = self._grants
        self._grants = {}
        for key, lease in leases.items():
            lun, part, *_ = key.split("/")
            name = lease["boot_id"], key
            # Under the lease of a whole disk in use, nobody else can have written to a part of it.
            used = bool(part) and any(
                x.used and (b, x.lun, x.part) == (name[0], lun, "") for (b, _), x in before.items()
            )
            self._grants[name] = before.get(name) or _Grant(lun, part, world.now, bool(lease.get("handover")), used)
        for kernel in kernels:
            for file in filter(_is_use, kernel.block.files):
                for grant in self._covering(kernel, file.device):
                    grant.used = True

    def command(self, kernel: Kernel, device: Device, command: str) -> None:
        """Note a command of the daemon to a device. Marks count only once the cached blocks have gone."""
        for grant in self._covering(kernel, device):
            if command != "marks" or "flush" in grant.commands:
                grant.commands.add(command)

    def of_usable(self, kernel: Kernel, device: Device) -> None:
        """Judge an entry of the guard table that lets writers pass unasked."""
        grants = self._covering(kernel, device)
        if grants and not any(grant.used or grant.is_checked for grant in grants):
            world.wrong("unchecked", f"{kernel.boot_id} makes {device.name} usable without its checks or a use")

    def of_new_writer(self, kernel: Kernel, file: File) -> None:
        """Judge a file before it counts as a use. Only the first one under a lease is checked against the marks."""
        device = file.device
        mark = device.lun.marks.get(device.start) if device.lun and not file.unprotected else None
        grants = self._covering(kernel, device)
        if mark is None or mark.host == kernel.node or not grants:
            return
        if all(mark.since_s < grant.at_s and not (grant.used or grant.handover) for grant in grants):
            world.wrong("foreign-mark", f"{kernel.boot_id} writes to {device.name} past the live mark of {mark.host}")

    def _covering(self, kernel: Kernel, device: Device) -> list[_Grant]:
        return [grant for (boot, _), grant in self._grants.items() if boot == kernel.boot_id and grant.covers(device)]


def _is_use(file: File) -> bool:
    return file.writes or file.is_older
