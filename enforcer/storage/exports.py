# SPDX-License-Identifier: GPL-2.0-or-later
"""The devices and files that the kernel's own targets export, as configfs lists them."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from enforcer.model.escape import from_bytes
from enforcer.model.resource import DevNum
from enforcer.storage import mounts
from enforcer.storage.sysfs import Unreadable, children, read_bytes

log = logging.getLogger(__name__)
_NUMBER = re.compile(rb"Major: ([0-9]+) Minor: ([0-9]+)")
_FILE = re.compile(rb"\bFile: (.*)  Size: [0-9]+  Mode: ")


@dataclass(frozen=True, slots=True)
class Export:
    """One backstore of LIO, or one namespace of nvmet."""

    name: str  # escaped
    path: bytes  # as the administrator gave it; it may lead elsewhere by now
    dev: DevNum | None = None  # if the kernel tells it
    enabled: bool = True


class ExportedDevices:
    """Finds the block devices behind the exports, again and again.

    An export keeps the device that it has opened, wherever its path leads later: a volume may be renamed, and udev may
    move a link. So it is taken to have the device of the last look, as long as ``is_open`` says that of the device.
    """

    def __init__(self, root: Path, is_open: Callable[[DevNum], bool]) -> None:
        self._root = root
        self._is_open = is_open
        self._before: dict[tuple[str, bytes], DevNum] = {}  # by name and path

    def find(self) -> dict[DevNum, str]:
        """Each device, and its export as in "LIO as iblock_0/lun". Never raises."""
        before = {key: dev for key, dev in self._before.items() if self._is_open(dev)}
        found = dict[tuple[str, bytes], DevNum]()
        for target, listed in (("LIO", of_lio), ("nvmet", of_nvmet)):
            try:
                for export in (each for each in listed(self._root) if each.enabled):
                    key = (f"{target} as {export.name}", export.path)
                    dev = export.dev or before.get(key) or self._behind(export.path)
                    if dev is not None:
                        found[key] = dev
            except Unreadable as error:
                log.error("the exports of %s cannot be listed, so one of them may have no lease: %s", target, error)
                found = before | found
        self._before = found
        return {dev: name for (name, _), dev in found.items()}

    def _behind(self, path: bytes) -> DevNum | None:
        """The device that a path leads to. If nobody has that open, the path was moved, and the export has another."""
        return next(filter(self._is_open, mounts.node(self._root, path)), None)


def of_lio(root: Path) -> Iterator[Export]:
    """List the backstores. Raises Unreadable.

    ``info`` has the device's number, or a file's path (target_core_iblock.c, target_core_file.c).
    """
    core = root / "sys/kernel/config/target/core"
    for adapter in (name for name in children(core) if "_" in name):
        for name in children(core / adapter):
            place = core / adapter / name
            info = read_bytes(place / "info")
            if not info:
                continue
            file = _FILE.search(info)
            number = _NUMBER.match(info.rpartition(b"\n        ")[2])
            dev = DevNum(int(number[1]), int(number[2])) if number and int(number[1]) else None
            path = file[1] if file else _line(place / "udev_path")
            yield Export(_shown(f"{adapter}/{name}"), path, dev, _line(place / "enable") == b"1")


def of_nvmet(root: Path) -> Iterator[Export]:
    """List the namespaces that are enabled (drivers/nvme/target/configfs.c). Raises Unreadable."""
    subsystems = root / "sys/kernel/config/nvmet/subsystems"
    for subsystem in children(subsystems):
        for number in children(subsystems / subsystem / "namespaces"):
            place = subsystems / subsystem / "namespaces" / number
            if _line(place / "enable") == b"1":
                yield Export(_shown(f"{subsystem} namespace {number}"), _line(place / "device_path"))


def _line(attribute: Path) -> bytes:
    return (read_bytes(attribute) or b"").removesuffix(b"\n")


def _shown(name: str) -> str:
    return from_bytes(os.fsencode(name))
