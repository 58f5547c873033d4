# SPDX-License-Identifier: GPL-2.0-or-later
"""Starts held layers with the commands of an administrator.

The gate judges these commands as any others. They are no steps of the daemon, so nothing undoes them while a long
fsck waits for its turn: the stack runs on, as one does that udev has started.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from enforcer.boot.fstab.layers import CRYPT, MD, VOLUME, HeldLayer, device_exists
from enforcer.boot.fstab.tables import unit_name
from enforcer.boot.hold import udev
from enforcer.frontend.output import Output
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

Command = Sequence[str]
Runner = Callable[[Command], tuple[int, str]]  # exit code and output
DEGRADED_S = 30.0  # then an array starts without its missing members, as by mdadm-last-resort@.timer
TRIES = 3  # the daemon may learn only from a refusal that the store has gone
_ACTIVATION_S = 60.0
_MAX_VOLUMES_PER_COMMAND = 1000  # volumes; an argument may have 128 KiB
# The kernel opens a member of bcache by itself, and needs the lease of an open for that.
_REGISTER = 'modprobe bcache && exec 9<> "$1" && echo "$1" > /sys/fs/bcache/register'


class NotStarted(EnforcerError):
    """A layer has not started, mostly because another node has the lease."""


def run_command(command: Command) -> tuple[int, str]:
    """Run a command, and return its exit code and output.

    Raises OSError.
    """
    may_ask = tuple(command[:2]) == ("systemctl", "start")  # for a passphrase, if it has a terminal
    done = subprocess.run(command, stdin=None if may_ask else subprocess.DEVNULL, stdout=subprocess.PIPE)
    return done.returncode, os.fsdecode(done.stdout)


class LayerCommands:
    """Builds and runs the commands that start held layers.

    ``layers`` are one array, one member of bcache, one encrypted device, or volumes. Methods raise EnforcerError,
    OSError.
    """

    def __init__(self, output: Output, runner: Runner, root: Path) -> None:
        self._output, self._run, self._root = output, runner, root
        self._seen_s: dict[HeldLayer, float] = {}  # when the first member of an array was there

    def commands(self, layers: Sequence[HeldLayer], labelled: Iterable[str] = ()) -> list[Command] | None:
        """Return the commands that start layers: None while their disks are missing, and none if they run.

        ``labelled``: the members that the daemon has found. udev knows no label that another node has written since.
        """
        self._run(("udevadm", "settle", "--timeout=10"))
        first = layers[0]
        if first.kind == VOLUME:
            return self._volume_commands(layers)
        if first.kind == CRYPT:
            unit = f"systemd-cryptsetup@{unit_name(Path(first.name).name)}.service"
            return [] if self._exists(first.name) else self._unit_commands(unit)
        if not (members := [*dict.fromkeys((*labelled, *udev.members(self._root, first.uuid)))]):
            return None
        if first.kind == MD:
            return self._array_commands(first, members)
        is_registered = self._exists(f"/sys/class/block/{Path(members[0]).name}/bcache")
        return [] if is_registered else [("sh", "-c", _REGISTER, "-", members[0])]

    def run(self, what: str, commands: Sequence[Command]) -> None:
        """Run the commands in order.

        Raises NotStarted.
        """
        for command in commands:
            self._output.line(for_terminal(f"starting {what}: {shlex.join(command)}", 1024))
            if code := self._run(command)[0]:
                raise NotStarted(for_terminal(f"{what} has not started: {command[0]} has exit code {code}"))

    def await_udev(self) -> None:
        """Wait for the links of new devices, and for the volumes that LVM's own rule activates on them."""
        self._run(("udevadm", "settle", "--timeout=30"))
        end_s = time.monotonic() + _ACTIVATION_S
        while time.monotonic() < end_s and not self._run(("systemctl", "-q", "is-active", "lvm-activate-*"))[0]:
            time.sleep(1.0)

    def autoactivation_commands(self, volumes: Sequence[HeldLayer]) -> list[Command]:
        """Return the commands that activate those volumes which LVM's settings let start by themselves."""
        return [("lvm", "lvchange", "--yes", "-aay", "--activationmode", "complete", *x) for x in _selections(volumes)]

    def disks_of(self, volume: HeldLayer) -> list[str]:
        """List the physical volumes of a volume's group, by the kernel's names."""
        select = f'vg_name="{volume.name.partition("/")[0]}"'
        paths = self._run(("lvm", "pvs", "--readonly", "--noheadings", "-o", "pv_name", "--select", select))[1].split()
        return [f"/dev/{(self._root / path.lstrip('/')).resolve().name}" for path in paths]

    def _exists(self, path: str) -> bool:
        return (self._root / path.lstrip("/")).exists()

    def _unit_commands(self, unit: str) -> list[Command]:
        """Return the commands that start a unit, or restart it.

        A unit stays active if its device is closed by hand. What requires it must not stop with it.
        """
        is_active = not self._run(("systemctl", "-q", "is-active", unit))[0]
        stop: list[Command] = [("systemctl", "stop", "--job-mode=ignore-dependencies", unit)]
        return [*stop * is_active, ("systemctl", "start", unit)]

    def _volume_commands(self, volumes: Sequence[HeldLayer]) -> list[Command] | None:
        selections = _selections(volumes)
        lists = (self._run(("lvm", "lvs", "--readonly", "--noheadings", "-o", "lv_attr", *x))[1] for x in selections)
        states = [state for each in lists for state in each.split()]
        if len(states) > len(volumes):
            message = for_terminal(f"two volumes are called {volumes[0].name}")
            raise EnforcerError(message, hint="use UUID= in its line")
        if not states or any(state[8:9] == "p" for state in states):  # the health in lv_attr, lvs(8)
            return None
        return [("lvm", "lvchange", "--yes", "-ay", "-K", "--activationmode", "complete", *x) for x in selections]

    def _array_commands(self, layer: HeldLayer, members: list[str]) -> list[Command] | None:
        if any(any(self._root.glob(f"sys/class/block/{Path(each).name}/holders/md*")) for each in members):
            return []
        wanted = re.search(r"^MD_DEVICES=(\d+)", self._run(("mdadm", "--examine", "--export", members[0]))[1], re.M)
        waited_s = time.monotonic() - self._seen_s.setdefault(layer, time.monotonic())
        if wanted and len(members) < int(wanted[1]) and waited_s < DEGRADED_S:
            return None
        is_taken = device_exists(self._root, layer.name)  # another array has the number
        name = f"/dev/md/{layer.uuid[:8]}" if is_taken else layer.name
        return [("mdadm", "--assemble", "--run", name, f"--uuid={layer.uuid}", *members)]


def _selections(volumes: Sequence[HeldLayer]) -> list[Command]:
    def term(volume: HeldLayer) -> str:
        group, _, name = volume.name.partition("/")
        return f'lv_uuid="{volume.uuid}"' if volume.uuid else f'vg_name="{group}" && lv_name="{name}"'

    firsts = range(0, len(volumes), _MAX_VOLUMES_PER_COMMAND)
    return [("--select", " || ".join(map(term, volumes[at : at + _MAX_VOLUMES_PER_COMMAND]))) for at in firsts]
