# SPDX-License-Identifier: GPL-2.0-or-later
"""Remembers which LUN each multipath map leads to, and which maps are dead, also for the next daemon.

Only its paths identify the LUN, and they may all go while the map is in use. What waits in the map is still for that
LUN. The map's uuid is no proof: it stays when a rescan finds another LUN behind the paths.
"""

from __future__ import annotations

import contextlib
import json
import logging
import threading
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from pathlib import Path

from enforcer.linux.files import atomic_file, reserve
from enforcer.linux.files.late_writes import LateWrites
from enforcer.model.disks.resource import DevNum
from enforcer.storage import sysfs
from enforcer.storage.identity.hardware import DiskIdentity
from enforcer.storage.identity.stack import DeviceLayer

log = logging.getLogger(__name__)


class MapMemory:
    """Remembers the LUN of each multipath map.

    ``directory`` gets a file for each device number. It need not survive a boot.
    """

    def __init__(self, directory: Path) -> None:
        self._directory, self._lock = directory, threading.Lock()
        self._maps: dict[DevNum, tuple[str, DiskIdentity]] = {}
        self._late = LateWrites()

    def remember(self, layer: DeviceLayer, path: DiskIdentity) -> None:
        """Record the identity that the paths of a map report now. Raises Unreadable."""
        now, file = (_map_identity(layer), path), self._directory / str(layer.dev)
        with self._lock:
            if self._maps.get(layer.dev) == now:
                return
            self._maps[layer.dev] = now
            try:
                self._late.attempt(file, partial(self._write, file, json.dumps({"map": now[0], "path": asdict(path)})))
            except OSError as error:
                log.warning("the next enforcerd will not know which LUN %s leads to: %s", layer.dm_name, error)

    def _write(self, file: Path, text: str) -> None:
        """Write the file. After an OSError it is removed, because an outdated one would mislead."""
        try:
            reserve.make_folder(self._directory)
            atomic_file.write(file, text)
        except OSError:
            with contextlib.suppress(OSError):
                file.unlink()
            raise

    def recall(self, layer: DeviceLayer) -> DiskIdentity | None:
        """Return the identity that the paths of this very map reported last. Raises Unreadable."""
        identity, path = self._maps.get(layer.dev) or self._read(layer.dev)
        return path if identity == _map_identity(layer) else None

    def _read(self, dev: DevNum) -> tuple[str, DiskIdentity | None]:
        try:
            body = json.loads((self._directory / str(dev)).read_bytes())
            fields = {name: tuple(value) if isinstance(value, list) else value for name, value in body["path"].items()}
            return body["map"], DiskIdentity(**fields)  # type: ignore[arg-type]  # JSON has no types
        except (OSError, ValueError, KeyError, TypeError, AttributeError):
            return "", None


class DeadMaps:
    """The maps and loop devices whose leases have gone with their disks.

    Their users have missed what others wrote. ``directory`` gets a file for each. ``generation(dev)`` distinguishes a
    map from the next one with its number.
    """

    def __init__(self, directory: Path | None, generation: Callable[[DevNum], object]) -> None:
        """Load the recorded maps. Raises OSError."""
        self._directory = directory
        self._generation = generation
        files = list(directory.iterdir()) if directory is not None and directory.exists() else []
        self._maps = {file.name: file.read_text(errors="replace") for file in files}

    def __contains__(self, dev: object) -> bool:
        """Return True if the map is dead. A map whose generation cannot be read stays dead."""
        noted = self._maps.get(str(dev))
        return noted is not None and isinstance(dev, DevNum) and str(self._generation(dev) or noted) == noted

    def add(self, dev: DevNum, generation: str) -> None:
        """Note a dead map. Raises OSError."""
        if self._directory is not None:
            reserve.make_folder(self._directory)
            atomic_file.write(self._directory / str(dev), generation)
        self._maps[str(dev)] = generation

    def discard(self, dev: DevNum) -> None:
        """Forget a dead map. Raises OSError."""
        if self._directory is not None:
            (self._directory / str(dev)).unlink(missing_ok=True)
        self._maps.pop(str(dev), None)


def _map_identity(layer: DeviceLayer) -> str:
    """Return a text that distinguishes the map from every other one with its number."""
    return f"{sysfs.read_text(layer.directory / 'diskseq')} {layer.dm_uuid}"
