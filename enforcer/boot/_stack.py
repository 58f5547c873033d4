# SPDX-License-Identifier: GPL-2.0-or-later
"""Starts the held layers below the device of a line, with the commands of an administrator.

The gate judges these commands as any others. They are no steps of the daemon, so nothing takes them back while a long
fsck waits for its turn: the stack runs on, as one does that udev has started.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from enforcer._control_client import Client
from enforcer._hold import switch, udev
from enforcer._next_boot import layers
from enforcer._next_boot.layers import MD, VOLUME, Layer
from enforcer._next_boot.tables import Line, unit_name
from enforcer.boot.waiting import Waiting
from enforcer.cli.output import Output
from enforcer.linux.systemd import Systemd
from enforcer.model.errors import EnforcerError
from enforcer.model.escape import for_terminal

Command = Sequence[str]
Runner = Callable[[Command], tuple[int, str]]  # exit code and output
DEGRADED_S = 30.0  # then an array starts without its missing members, as by mdadm-last-resort@.timer
TRIES = 3  # the daemon may learn only from a refusal that the store has gone
_DEVICE_S = 90.0  # systemd's default limit
# The kernel opens a member of bcache by itself, and needs the lease of an open for that.
_REGISTER = 'modprobe bcache && exec 9<> "$1" && echo "$1" > /sys/fs/bcache/register'


def run_command(command: Command) -> tuple[int, str]:
    """Raises OSError."""
    done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
    return done.returncode, os.fsdecode(done.stdout)


class Stack:
    """The layers below one line. Methods raise EnforcerError, OSError."""

    def __init__(
        self,
        line: Line,
        client: Client,
        waiting: Waiting,
        output: Output,
        runner: Runner = run_command,
        root: Path = Path("/"),
    ) -> None:
        self._line, self._client, self._waiting, self._output = line, client, waiting, output
        self._run, self._root = runner, root
        self._started: set[Layer] = set()
        self._seen_s: dict[Layer, float] = {}  # when the first member of an array was there

    def start(self) -> None:
        """Wait for the disks as long as systemd would wait for the device, and start each layer when they are there."""
        if not self._is_due():
            return
        end_s, refused = time.monotonic() + self._limit_s(), 0
        target = for_terminal(self._line.target)
        while True:
            began_s = time.monotonic()
            try:
                if not (missing := self._advance()):
                    return
            except _Failed as error:
                refused += 1
                if refused == TRIES:
                    raise EnforcerError(f"{target} stays down: {error}", hint="enforcer explain last") from None
                self._waiting.until_ready()
                end_s += time.monotonic() - began_s
                missing = "its lease"
            else:
                if began_s >= end_s:
                    hint = "attach its disks; if they are there, start its stack once by hand"
                    raise EnforcerError(f"{target} has waited in vain for {missing}", hint=hint)
            self._waiting.pause(missing)
            self._waiting.keep()

    def try_now(self) -> None:
        """Start what can be started without waiting."""
        with contextlib.suppress(EnforcerError):
            self._advance()

    def _is_due(self) -> bool:
        return bool(self._line.disk) and switch.is_on(self._root) and not self._exists(self._line.disk)

    def _limit_s(self) -> float:
        unit = f"{unit_name(self._line.disk)}.device"
        with contextlib.suppress(OSError, TypeError), contextlib.closing(Systemd(10.0, self._root)) as systemd:
            return float(systemd.get(unit, "JobRunningTimeoutUSec")) / 1e6
        return _DEVICE_S

    def _advance(self) -> str:
        """Start the layers whose disks are there. Returns what is missing, or ""."""
        if not self._is_due():
            return ""
        device = self._line.disk
        found = self._client.ask("hold-layers", {"device": device}).get("layers")
        if found is None:
            return for_terminal(device)
        for layer in (each for each in layers.from_json(found) if each not in self._started):
            self._run(("udevadm", "settle", "--timeout=10"))
            if (command := self._command(layer)) is None:
                return for_terminal(f"the disks of the {layer}")
            if command:
                self._output.line(for_terminal(f"starting the {layer}: {shlex.join(command)}", 1024))
                if code := self._run(command)[0]:
                    raise _Failed(for_terminal(f"the {layer} has not started: {command[0]} has exit code {code}"))
            self._started.add(layer)
        return ""

    def _exists(self, path: str) -> bool:
        return (self._root / path.lstrip("/")).exists()

    def _command(self, layer: Layer) -> Command | None:
        """Return None while its disks are missing, and nothing if it runs."""
        if layer.kind == VOLUME:
            return self._of_volume(layer)
        members = [*udev.members(self._root, layer.uuid)]
        if not members:
            return None
        if layer.kind == MD:
            return self._of_array(layer, members)
        is_registered = self._exists(f"/sys/class/block/{Path(members[0]).name}/bcache")
        return () if is_registered else ("sh", "-c", _REGISTER, "-", members[0])

    def _of_volume(self, layer: Layer) -> Command | None:
        group, _, name = layer.name.partition("/")
        select = ("--select", f'lv_uuid="{layer.uuid}"' if layer.uuid else f'vg_name="{group}" && lv_name="{name}"')
        states = self._run(("lvm", "lvs", "--readonly", "--noheadings", "-o", "lv_attr", *select))[1].split()
        if len(states) > 1:
            raise EnforcerError(for_terminal(f"two volumes are called {layer.name}"), hint="use UUID= in its line")
        if not states or states[0][8:9] == "p":  # the health in lv_attr, lvs(8)
            return None
        return "lvm", "lvchange", "--yes", "-ay", "-K", "--activationmode", "complete", *select

    def _of_array(self, layer: Layer, members: list[str]) -> Command | None:
        if any(self._root.glob(f"sys/class/block/{Path(members[0]).name}/holders/md*")):
            return ()
        wanted = re.search(r"^MD_DEVICES=(\d+)", self._run(("mdadm", "--examine", "--export", members[0]))[1], re.M)
        waited_s = time.monotonic() - self._seen_s.setdefault(layer, time.monotonic())
        if wanted and len(members) < int(wanted[1]) and waited_s < DEGRADED_S:
            return None
        name = f"/dev/md/{layer.uuid[:8]}" if self._exists(layer.name) else layer.name  # another array has the number
        return "mdadm", "--assemble", "--run", name, f"--uuid={layer.uuid}", *members


class _Failed(EnforcerError):
    """A command has failed, mostly because another node has the lease."""
