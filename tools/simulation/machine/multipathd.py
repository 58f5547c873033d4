# SPDX-License-Identifier: GPL-2.0-or-later
"""A multipathd for one map. After a refused table it gives up, until the next change or command."""

from __future__ import annotations

import struct
from collections.abc import Callable

from enforcer.model.disks.resource import DevNum
from enforcer.storage.multipathd import SOCKET
from tools.simulation.loop import Connection
from tools.simulation.machine.block import Device
from tools.simulation.machine.gate import Refused
from tools.simulation.machine.kernel import Kernel
from tools.simulation.machine.tasks import running
from tools.simulation.scheduler import Lock, Process, world

_MAP = DevNum(253, 0)
_LENGTH = struct.Struct("N")


class Multipathd:
    """``changed()`` hears of each new table. On a node without such a map it does nothing."""

    def __init__(self, kernel: Kernel, changed: Callable[[], None]) -> None:
        self._kernel = kernel
        self._changed = changed
        self._process = Process(f"{kernel.boot_id} multipathd", kernel.host)
        self._turn = Lock()
        self._deleted: list[Device] = []
        kernel.host.servers[SOCKET] = lambda protocol: Connection(protocol, self._hear)

    def paths_changed(self) -> None:
        if self._kernel.block.mapper.multipath:
            self._process.spawn(self._load)

    async def reconfigure(self) -> bool:
        self.forget_deleted()
        return True

    def forget_deleted(self) -> None:
        """Put all paths into the map again, as a reconfiguration does."""
        self._deleted.clear()
        self.paths_changed()

    def _hear(self, connection: Connection, data: bytes) -> None:
        self._process.spawn(self._obey, connection, data[_LENGTH.size : -1].decode())

    def _obey(self, connection: Connection, command: str) -> None:
        verb, _, name = command.split()
        answer = b"none"
        if verb != "getprkey":
            world.say(self._process.name, command)
            self._deleted = [path for path in self._deleted if path.name != name]
            self._deleted += [path for path in self._kernel.block.disks() if (verb, path.name) == ("del", name)]
            answer = b"ok" if self._load() else b"fail"
        connection.deliver(_LENGTH.pack(len(answer)) + answer)

    def _load(self) -> bool:
        block = self._kernel.block
        mapped = block.devices[_MAP]
        with self._turn:
            paths = [x for x in block.disks() if x not in self._deleted and (x in mapped.below or not x.down)]
            if paths == mapped.below:
                return True
            told = f"table with [{' '.join(path.name for path in paths)}]"
            try:
                with running("multipathd") as task:
                    self._kernel.load_paths(task, mapped, paths)
            except OSError as error:
                world.say(self._process.name, f"{told}: {error.strerror}")
                if not isinstance(error, Refused):
                    self.paths_changed()
                return False
            world.say(self._process.name, told)
            mapped.cut = False
            self._changed()
            return True
