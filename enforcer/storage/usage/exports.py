# SPDX-License-Identifier: GPL-2.0-or-later
"""The devices and files that the kernel's own targets export, as configfs lists them."""

from __future__ import annotations

import contextlib
import logging
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from enforcer.model.disks.resource import DevNum
from enforcer.storage import mounts
from enforcer.storage.sysfs import Unreadable, children, read_bytes
from enforcer.util.escape import from_bytes

log = logging.getLogger(__name__)
_NUMBER = re.compile(rb"Major: ([0-9]+) Minor: ([0-9]+)")
_FILE = re.compile(rb"\bFile: (.*)  Size: [0-9]+  Mode: ")


@dataclass(frozen=True, slots=True)
class Export:
    """One backstore of LIO, or one namespace of nvmet."""

    directory: Path  # its directory in configfs
    name: str  # escaped
    path: bytes  # as the administrator gave it; it may lead elsewhere by now
    dev: DevNum | None = None  # if the kernel reports it
    enabled: bool = True


class ExportedDevices:
    """Finds the block devices behind the exports, and remembers them between scans.

    An export keeps the device that it has opened, wherever its path leads later: a volume may be renamed, and udev may
    move a link. So it is taken to have the device of the last scan, as long as ``is_open`` is True for that device.
    """

    def __init__(self, root: Path, is_open: Callable[[DevNum], bool]) -> None:
        self._root = root
        self._is_open = is_open
        self._previous: dict[tuple[str, bytes], DevNum] = {}  # by name and path
        self._directories: dict[DevNum, tuple[str, Path]] = {}  # the target and the directory of each device's export

    def find(self) -> dict[DevNum, str]:
        """Return each device with its export, as in "LIO as iblock_0/lun". Never raises."""
        before = {key: dev for key, dev in self._previous.items() if self._is_open(dev)}
        found = dict[tuple[str, bytes], DevNum]()
        places = dict[DevNum, tuple[str, Path]]()
        for target, listed in (("LIO", lio_exports), ("nvmet", nvmet_exports)):
            try:
                for export in (each for each in listed(self._root) if each.enabled):
                    key = _key(target, export)
                    dev = export.dev or before.get(key) or self._open_device_at(export.path)
                    if dev is not None:
                        found[key], places[dev] = dev, (target, export.directory)
            except Unreadable as error:
                log.error("the exports of %s cannot be listed, so one of them may have no lease: %s", target, error)
                found = before | found
        self._previous, self._directories = found, places
        return {dev: name for (name, _), dev in found.items()}

    def find_one(self, dev: DevNum) -> str:
        """Return the name of one device's export, or "".

        All exports are listed only if its last one is gone. Never raises.
        """
        with contextlib.suppress(Unreadable):
            if last := self._directories.get(dev):
                target, directory = last
                export = _read_backstore(directory) if target == "LIO" else _read_namespace(directory)
                if export and export.enabled:
                    key = _key(target, export)
                    if export.dev == dev or (not export.dev and self._previous.get(key) == dev and self._is_open(dev)):
                        return key[0]
        return self.find().get(dev, "")

    def _open_device_at(self, path: bytes) -> DevNum | None:
        """Return the device that a path leads to, if it is open.

        If nobody has it open, the path was moved, and the export has another device.
        """
        return next(filter(self._is_open, mounts.device_at(self._root, path)), None)


def _key(target: str, export: Export) -> tuple[str, bytes]:
    return f"{target} as {export.name}", export.path


def lio_exports(root: Path) -> Iterator[Export]:
    """List the backstores. Raises Unreadable."""
    core = root / "sys/kernel/config/target/core"
    for adapter in (name for name in children(core) if "_" in name):
        yield from filter(None, (_read_backstore(core / adapter / name) for name in children(core / adapter)))


def _read_backstore(directory: Path) -> Export | None:
    """Read one backstore.

    ``info`` has the device's number, or a file's path (target_core_iblock.c, target_core_file.c).
    """
    info = read_bytes(directory / "info")
    if not info:
        return None
    file = _FILE.search(info)
    number = _NUMBER.match(info.rpartition(b"\n        ")[2])
    dev = DevNum(int(number[1]), int(number[2])) if number and int(number[1]) else None
    path = file[1] if file else _read_attribute(directory / "udev_path")
    return Export(
        directory,
        _escaped(f"{directory.parent.name}/{directory.name}"),
        path,
        dev,
        _read_attribute(directory / "enable") == b"1",
    )


def nvmet_exports(root: Path) -> Iterator[Export]:
    """List the namespaces that are enabled (drivers/nvme/target/configfs.c). Raises Unreadable."""
    subsystems = root / "sys/kernel/config/nvmet/subsystems"
    for subsystem in children(subsystems):
        namespaces = subsystems / subsystem / "namespaces"
        yield from filter(None, (_read_namespace(namespaces / number) for number in children(namespaces)))


def _read_namespace(directory: Path) -> Export | None:
    if _read_attribute(directory / "enable") != b"1":
        return None
    return Export(
        directory,
        _escaped(f"{directory.parents[1].name} namespace {directory.name}"),
        _read_attribute(directory / "device_path"),
    )


def _read_attribute(attribute: Path) -> bytes:
    return (read_bytes(attribute) or b"").removesuffix(b"\n")


def _escaped(name: str) -> str:
    return from_bytes(os.fsencode(name))
