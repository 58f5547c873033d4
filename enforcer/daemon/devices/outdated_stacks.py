# SPDX-License-Identifier: GPL-2.0-or-later
"""The outdated stacks of this node, also for the next daemon of the same boot.

A stack is *outdated* if it ran here without a lease while another node had one for writing. Its metadata in memory may
no longer be that on the disk. No lease changes that, so the guard's table and each request go by this list.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

from enforcer.linux.files import atomic_file
from enforcer.linux.files.late_writes import LateWrites
from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage.usage.running_stacks import RunningStack, RunningStackKind

log = logging.getLogger(__name__)
REMEDY = "stop it, and start it again; to see the commands: enforcer status"


@dataclass(frozen=True, slots=True)
class OutdatedLayer:
    """One layer of an outdated stack. ``holder``: the node that had the lease."""

    running: RunningStack
    holder: str
    found_ns: int  # boot clock
    group_disks: tuple[DevNum, ...] = ()  # all below a map of LVM: a change of its group would make that map write

    def __str__(self) -> str:
        return f"{self.running} is outdated: it ran here without a lease while {self.holder} had one"

    def refusal_reason(self, conflict: str) -> str:
        """Format the reason for a refusal. A lasting conflict is more urgent, so it comes first."""
        return f"{conflict}; {self}" if conflict else str(self)


class OutdatedStacks:
    """Persistent list of outdated layers.

    A caller that changes it must rewrite the guard's entries of the devices.
    """

    def __init__(self, file: Path, boot_id: str) -> None:
        self._file = file
        self._boot_id = boot_id
        self._layers = self._read()
        self._late = LateWrites()

    def __iter__(self) -> Iterator[OutdatedLayer]:
        return iter(self._layers)

    def __len__(self) -> int:
        return len(self._layers)

    def layer_under(self, device: Device) -> OutdatedLayer | None:
        """Find the lowest outdated layer that a use of this device would go through."""
        if not self._layers:
            return None
        stack = (device.dev, *device.below)
        return next((each for dev in reversed(stack) for each in self._layers if dev in each.running.devices), None)

    def lvm_layer_on(self, dev: DevNum) -> OutdatedLayer | None:
        """Find an outdated map of LVM that lies on this device."""
        return next((each for each in self._layers if dev in each.group_disks), None) if self._layers else None

    def replace(self, layers: Iterable[OutdatedLayer]) -> None:
        """Make these the list, and save it. After a failure, it is saved later."""
        before, self._layers = self._layers, tuple(layers)
        if before == self._layers:
            return
        try:
            self._late.attempt(self._file, partial(self._save, self._layers))
        except OSError as error:
            log.error("the next enforcerd will not know which stacks are outdated: %s", error)

    def _save(self, layers: tuple[OutdatedLayer, ...]) -> None:
        if layers:
            atomic_file.write(
                self._file, json.dumps({"boot_id": self._boot_id, "layers": [*map(asdict, layers)]}) + "\n"
            )
        else:
            self._file.unlink(missing_ok=True)

    def _read(self) -> tuple[OutdatedLayer, ...]:
        try:
            body = json.loads(self._file.read_bytes())
            return tuple(map(_parse_layer, body["layers"])) if body["boot_id"] == self._boot_id else ()
        except FileNotFoundError:
            return ()
        except (OSError, ValueError, KeyError, TypeError) as error:
            log.error("%s cannot be read, so stacks that were outdated count as current: %s", self._file, error)
            return ()


def _parse_layer(saved: dict[str, Any]) -> OutdatedLayer:
    """Parse a saved layer. Raises ValueError, KeyError, TypeError."""
    run = saved["running"]
    running = RunningStack(
        RunningStackKind(run["kind"]),
        str(run["noun"]),
        str(run["name"]),
        tuple(DevNum(*dev) for dev in run["devices"]),
        tuple((str(path), str(shown)) for path, shown in run["signs"]),
        str(run["pool"]),
        DevNum(*run["superblock"]) if run["superblock"] else None,
    )
    disks = tuple(DevNum(*dev) for dev in saved["group_disks"])
    return OutdatedLayer(running, str(saved["holder"]), int(saved["found_ns"]), disks)
