# SPDX-License-Identifier: GPL-2.0-or-later
"""A made-up /sys with disks, multipath maps and NVMe namespaces, which acts on the revoker's orders."""

from __future__ import annotations

import errno
import shutil
import threading
from pathlib import Path

from lab_waiting import HANG_S

from enforcer.revoker import maps
from enforcer.revoker.controls import Controls


class Kernel(Controls):
    """The removal of what is ``stuck`` begins, and waits for ``ended``."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.block = root / "sys/block"
        self.stuck: set[str] = set()
        self.ended = threading.Event()
        self.tables: dict[str, tuple[str, int]] = {}  # by uuid: target and sectors
        self.marks: list[int] = []
        self._loaded: dict[str, tuple[str, int]] = {}
        self._lock = threading.Lock()

    def disk(self, name: str, *, busy: str = "0", inflight: str = "0 0", wwid: str = "") -> None:
        device = self.root / f"sys/devices/2:0:0:{ord(name[-1]) - ord('a')}"
        shutil.rmtree(device, ignore_errors=True)
        _files(device, state="running", device_busy=busy, wwid=wwid or f"naa.{name}")
        _files(self.block / name, inflight=f"       {inflight.replace(' ', '        ')}")
        (self.block / name / "device").symlink_to(device)
        if any(map(int, f"{busy} {inflight}".split())):
            self.stuck.add(name)

    def map(self, name: str, uuid: str) -> None:
        _files(self.block / name / "dm", uuid=uuid)
        self.tables[uuid] = "multipath", 2048

    def namespace(self, name: str, *controllers: str, wwid: str = "uuid.1", **more: str) -> None:
        subsystem = self.root / "sys/devices/subsys0"
        _files(subsystem / name)
        for each in controllers:
            files = {"transport": "tcp", "subsysnqn": "nqn.a", "address": f"traddr={each},src_addr=me", **more}
            _files(self.root / "sys/devices" / each, **files)
            if not (subsystem / each).is_symlink():
                (subsystem / each).symlink_to(self.root / "sys/devices" / each)
        _files(self.block / name, wwid=wwid)
        (self.block / name / "device").symlink_to(subsystem)

    def controllers(self) -> list[str]:
        return sorted(each.name for each in self.root.glob("sys/devices/nvme*"))

    def store(self, file: Path, text: str) -> None:
        if file.name == "delete":
            shutil.rmtree(file.parents[1])
            self._drain(file.parents[1].name)
        elif file.name == "delete_controller":
            with self._lock:
                (file.parent / "state").write_text("deleting\n")
                if all((self.root / "sys/devices" / each / "state").exists() for each in self.controllers()):
                    for namespace in self.block.glob("nvme*"):
                        shutil.rmtree(namespace)
            self._drain(file.parent.name)
            with self._lock:
                shutil.rmtree(file.parent)

    def mapper(self, command: int, request: bytearray) -> None:
        header = list(maps.HEADER.unpack_from(request))
        uuid = header[12].rstrip(b"\0").decode()
        if uuid not in self.tables:
            raise OSError(errno.ENXIO, "No such device or address")
        if command == maps.LOAD:
            _, sectors, _, _, target = maps.TARGET.unpack_from(request, header[4])
            self._loaded[uuid] = target.rstrip(b"\0").decode(), sectors
            self.marks.append(header[8])
        elif command == maps.RESUME:
            self._drain(uuid)
            self.tables[uuid] = self._loaded.pop(uuid)
        else:
            header[5], (target, sectors) = 1, self.tables[uuid]
            maps.HEADER.pack_into(request, 0, *header)
            maps.TARGET.pack_into(request, maps.HEADER.size, 0, sectors, 0, 0, target.encode())

    def _drain(self, name: str) -> None:
        if name in self.stuck:
            self.ended.wait(HANG_S)


def _files(directory: Path, **texts: str) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in texts.items():
        (directory / name).write_text(f"{text}\n")
