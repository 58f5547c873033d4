# SPDX-License-Identifier: GPL-2.0-or-later
"""The shell in which a life's commands run on a node, and the data that they write."""

from __future__ import annotations

import random
import string
from collections.abc import Mapping, Sequence

from lab_life import Life

from tools.lab.machines.vm import Node, Result

_BLOCK = 4096
_DATA = random.Random(0).randbytes(32 * _BLOCK)
_NAMES = f"""exec 2>&1; M=/run/life/m; S=/run/life/s
intact() {{ dd if=$1 bs={_BLOCK} count=$BLOCKS iflag=direct status=none | cmp -n $((BLOCKS * {_BLOCK})) - $DATA; }}
append() {{ dd if=$DATA of=$1 bs={_BLOCK} skip=$BLOCKS seek=$BLOCKS count=1 conv=notrunc,fsync status=none; }}
DATA=/run/life/data"""


class Shell:
    """Runs commands with the names that ``lab_life.py`` lists. ``devices`` has each node's names for the disks."""

    def __init__(self, life: Life, devices: Mapping[Node, Sequence[str]]) -> None:
        self._life = life
        self._devices = {node: dict(zip(string.ascii_uppercase, devices[node], strict=False)) for node in devices}
        self.on = life.on  # the letters of the disks that are in the stack now
        self.blocks = 0  # of data, written so far

    def furnish(self, node: Node) -> None:
        """Load the life's modules and write its settings. Raises CommandFailed."""
        node.run("rm -rf /run/life; mkdir -p /run/life/{m,s}", check=True)
        node.put("/run/life/data", _DATA)
        modules = f"modprobe -a {self._life.modules}" if self._life.modules else ""
        node.run(self._script(node, f"{modules}\n{self._life.prepare}"), 120, check=True)

    def run(self, node: Node, command: str, on: str = "") -> Result:
        """``on`` has the letters for ``$DISKS``, if they are not those of the stack."""
        return node.run(self._script(node, command, on), 90)

    def rename(self, node: Node, letter: str, device: str) -> None:
        self._devices[node][letter] = device

    def _script(self, node: Node, command: str, on: str = "") -> str:
        devices = self._devices[node]
        letters = " ".join(f"{letter}={device}" for letter, device in devices.items())
        disks = [devices[letter] for letter in on or self.on]
        now = f"{letters} DISKS='{' '.join(disks)}' DISK={disks[0]} BLOCKS={self.blocks}"
        return "\n".join((_NAMES, now, self._life.names, "set -eu -o pipefail", command))
