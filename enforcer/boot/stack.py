# SPDX-License-Identifier: GPL-2.0-or-later
"""Starts the held layers below a line's device, once their disks are there and no peer holds them."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Collection, Mapping
from pathlib import Path

from enforcer.boot.fstab import layers
from enforcer.boot.fstab.layers import CRYPT, VOLUME, HeldLayer
from enforcer.boot.fstab.tables import BootLine, unit_name
from enforcer.boot.hold import switch
from enforcer.boot.layer_commands import TRIES, LayerCommands, NotStarted, Runner, run_command
from enforcer.boot.waiting import LineWaiter
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.linux.systemd import SystemdBus
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping, number, text, texts

_DEVICE_TIMEOUT_S = 90.0  # systemd's default limit
_HOLDER_TIMEOUT_S = 10.0  # about as long as three refused runs of LVM take


class StackStarter:
    """Starts the layers below one line. Methods raise EnforcerError, OSError.

    ``lines``: those of fstab and crypttab.
    """

    def __init__(
        self,
        line: BootLine,
        lines: Collection[BootLine],
        client: ControlClient,
        waiting: LineWaiter,
        output: Output,
        runner: Runner = run_command,
        root: Path = Path("/"),
    ) -> None:
        self._line, self._client, self._waiting = line, client, waiting
        self._run, self._root = runner, root
        self._commands = LayerCommands(output, runner, root)
        self._started: set[HeldLayer] = set()
        # A unit that follows this line's preparation cannot be started from it.
        own = set(line.preparation.split())
        self._unlockable = {x.target for x in lines if x.unlocks and own.isdisjoint(x.preparation.split())}
        self._has_asked = False

    def start(self) -> None:
        """Wait for the disks as long as systemd would wait for the device, and start each layer when they are there."""
        if not self._needs_start():
            return
        end_s, refused, held_s = time.monotonic() + self._timeout_s(), 0, None
        target = for_terminal(self._line.target)
        while True:
            began_s = time.monotonic()
            try:
                if not (missing := self._advance()):
                    return
            except _VolumeHeld as error:
                held_s = began_s if held_s is None else held_s
                if began_s - held_s >= max(_HOLDER_TIMEOUT_S, TRIES * error.wait_s):
                    raise EnforcerError(f"{target} stays down: {error}", hint=error.hint) from None
                end_s, missing = time.monotonic() + self._timeout_s(), "its lease"
            except NotStarted as error:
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
            self._waiting.keep_alive()

    def has_layers(self) -> bool:
        """Return True if there are layers to start."""
        return bool(self._ask_for_layers()[0])

    def try_now(self) -> None:
        """Start what can be started without waiting."""
        with contextlib.suppress(EnforcerError):
            self._advance()

    def _needs_start(self) -> bool:
        disk = self._line.disk
        return bool(disk) and switch.is_on(self._root) and not layers.device_exists(self._root, disk)

    def _timeout_s(self) -> float:
        unit = f"{unit_name(self._line.disk)}.device"
        with contextlib.suppress(OSError, TypeError), contextlib.closing(SystemdBus(10.0, self._root)) as systemd:
            return float(systemd.get(unit, "JobRunningTimeoutUSec")) / 1e6
        return _DEVICE_TIMEOUT_S

    def _advance(self) -> str:
        """Start the layers whose disks are there. Returns what is missing, or ""."""
        if not self._needs_start():
            return ""
        found, members = self._ask_for_layers()
        if found is None:
            return for_terminal(self._line.disk)
        for layer in (each for each in found if each not in self._started):
            if (commands := self._commands.commands([layer], texts(members, layer.uuid))) is None:
                return for_terminal(f"the disks of the {layer}")
            has_parts = layer.kind == VOLUME and not layer.is_plain
            reply = self._ask_for_holder(layer) if has_parts else {}
            if text(reply, "held"):
                raise _VolumeHeld(layer, reply)
            self._commands.run(f"the {layer}", commands)
            self._started.add(layer)
            if has_parts and not reply:  # nothing else would start the other volumes of its pool
                reply = self._ask_for_holder(layer)
            self._start_siblings(layer, layers.from_json(reply.get("siblings", ())))
        return ""

    def _ask_for_layers(self) -> tuple[tuple[HeldLayer, ...] | None, Mapping[str, object]]:
        """Return the layers, or None while they are unknown, and the disks of each by its UUID.

        During a boot, the daemon has just scanned, and crypttab alone decides what is unlocked.
        """
        is_booting = self._is_booting()
        question = {"device": self._line.disk, "anew": not (is_booting or self._has_asked)}
        reply, self._has_asked = self._client.ask("hold-layers", question), True
        unlocking = () if is_booting else layers.from_json(reply.get("unlocking", ()))
        if unlocking and self._unlockable.issuperset(each.name for each in unlocking if each.kind == CRYPT):
            return unlocking, mapping(reply, "members")
        found = reply.get("layers")
        return None if found is None else layers.from_json(found), mapping(reply, "members")

    def _is_booting(self) -> bool:
        return self._run(("systemctl", "is-system-running"))[1].strip() in ("initializing", "starting")

    def _ask_for_holder(self, volume: HeldLayer) -> Mapping[str, object]:
        """Ask the daemon who holds a volume.

        Without an answer, the gate decides alone. The daemon may be older than this program.
        """
        question = {"name": volume.name, "uuid": volume.uuid, "disks": self._commands.disks_of(volume)}
        with contextlib.suppress(EnforcerError):
            return self._client.ask("volume-holder", question)
        return {}

    def _start_siblings(self, volume: HeldLayer, siblings: tuple[HeldLayer, ...]) -> None:
        """During a boot, also start the other volumes of a pool, which no other node can run now."""
        if siblings and self._is_booting():
            with contextlib.suppress(NotStarted):  # LVM has reported why, and the line does not need them
                self._commands.run(
                    f"the volumes beside {volume.name}", self._commands.autoactivation_commands(siblings)
                )


class _VolumeHeld(EnforcerError):
    """Another node holds a part of a volume. The gate would wait ``wait_s`` for it."""

    def __init__(self, volume: HeldLayer, reply: Mapping[str, object]) -> None:
        message = f"the {for_terminal(str(volume))} is not activated: {text(reply, 'held', 1024)}"
        super().__init__(message, hint=text(reply, "remedy", 1024) or "end its use there; enforcer who")
        self.wait_s = number(reply, "wait_s")
