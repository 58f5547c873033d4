# SPDX-License-Identifier: GPL-2.0-or-later
"""Remembers which LUN each multipath map leads to, and which maps are dead, also for the next daemon.

Only its paths tell the LUN, and they may all go while the map is in use. What waits in the map is still for that LUN.
The map's uuid is no proof: it stays when a rescan finds another LUN behind the paths.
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
from enforcer.storage.identity.hardware import Hardware
from enforcer.storage.identity.stack import Layer

log = logging.getLogger(__name__)


class MapMemory:
    """``place`` gets a file for each device number. No boot needs to survive there."""

    def __init__(self, place: Path) -> None:
        self._place, self._lock = place, threading.Lock()
        self._maps: dict[DevNum, tuple[str, Hardware]] = {}
        self._late = LateWrites()

    def note(self, layer: Layer, path: Hardware) -> None:
        """Note what the paths of a map say now. Raises Unreadable."""
        now, file = (_which(layer), path), self._place / str(layer.dev)
        with self._lock:
            if self._maps.get(layer.dev) == now:
                return
            self._maps[layer.dev] = now
            try:
                self._late.attempt(file, partial(self._write, file, json.dumps({"map": now[0], "path": asdict(path)})))
            except OSError as error:
                log.warning("the next enforcerd will not know which LUN %s leads to: %s", layer.dm_name, error)

    def _write(self, file: Path, text: str) -> None:
        """Raises OSError. The file is gone then, because an outdated one would mislead."""
        try:
            reserve.make_folder(self._place)
            atomic_file.write(file, text)
        except OSError:
            with contextlib.suppress(OSError):
                file.unlink()
            raise

    def recall(self, layer: Layer) -> Hardware | None:
        """Tell what the paths of this very map said last. Raises Unreadable."""
        which, path = self._maps.get(layer.dev) or self._read(layer.dev)
        return path if which == _which(layer) else None

    def _read(self, dev: DevNum) -> tuple[str, Hardware | None]:
        try:
            body = json.loads((self._place / str(dev)).read_bytes())
            fields = {name: tuple(value) if isinstance(value, list) else value for name, value in body["path"].items()}
            return body["map"], Hardware(**fields)  # type: ignore[arg-type]  # JSON has no types
        except (OSError, ValueError, KeyError, TypeError, AttributeError):
            return "", None


class DeadMaps:
    """The maps and loop devices whose leases have gone with their disks. Their users have missed what others wrote.

    ``place`` gets a file for each. ``generation(dev)`` tells a map from the next one with its number.
    """

    def __init__(self, place: Path | None, generation: Callable[[DevNum], object]) -> None:
        """Raises OSError."""
        self._place = place
        self._generation = generation
        files = list(place.iterdir()) if place is not None and place.exists() else []
        self._maps = {file.name: file.read_text(errors="replace") for file in files}

    def __contains__(self, dev: object) -> bool:
        """A map whose generation cannot be read stays dead."""
        noted = self._maps.get(str(dev))
        return noted is not None and isinstance(dev, DevNum) and str(self._generation(dev) or noted) == noted

    def add(self, dev: DevNum, generation: str) -> None:
        """Note a dead map. Raises OSError."""
        if self._place is not None:
            reserve.make_folder(self._place)
            atomic_file.write(self._place / str(dev), generation)
        self._maps[str(dev)] = generation

    def discard(self, dev: DevNum) -> None:
        """Forget a dead map. Raises OSError."""
        if self._place is not None:
            (self._place / str(dev)).unlink(missing_ok=True)
        self._maps.pop(str(dev), None)


def _which(layer: Layer) -> str:
    """Tell the map from every other one that had or gets its number."""
    return f"{sysfs.read_text(layer.directory / 'diskseq')} {layer.dm_uuid}"
