# SPDX-License-Identifier: GPL-2.0-or-later
"""Asks systemd about its units by D-Bus (org.freedesktop.systemd1(5)).

The text of systemctl is for people: it quotes some names, and leaves out paths with a blank. Root talks to systemd's
own socket, as systemctl does. That needs no bus daemon, so it works early in the boot and late in a shutdown.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from enforcer.linux.dbus import CallFailed, DbusConnection

_SERVICE, _TOP = "org.freedesktop.systemd1", "/org/freedesktop/systemd1"
IDLE = ("", "inactive", "failed")  # values of ActiveState
PULLS_IN = ("Requires", "Requisite", "Wants", "BindsTo", "Upholds")
_ABSENT = ("UnknownProperty", "UnknownInterface", "UnknownObject")


class SystemdBus:
    """A connection to systemd that lasts ``within_s`` seconds. Its methods raise OSError."""

    def __init__(self, within_s: float, root: Path = Path("/")) -> None:
        try:
            self._bus = DbusConnection(str(root / "run/systemd/private"), within_s, direct=True)
        except (PermissionError, FileNotFoundError, ConnectionError):
            self._bus = DbusConnection(str(root / "run/dbus/system_bus_socket"), within_s, direct=False)

    def close(self) -> None:
        """Close the connection."""
        self._bus.close()

    def active_units(self, masks: Sequence[str]) -> list[str]:
        """List the units that match a mask and are not idle."""
        (rows,) = self._bus.call(_SERVICE, _TOP, f"{_SERVICE}.Manager.ListUnitsByPatterns", (), masks)
        return sorted(name for name, _, _, state, *_ in rows if state not in IDLE)

    def failed_units(self, masks: Sequence[str]) -> list[str]:
        """List the failed units that match a mask."""
        (rows,) = self._bus.call(_SERVICE, _TOP, f"{_SERVICE}.Manager.ListUnitsByPatterns", ["failed"], masks)
        return sorted(name for name, *_ in rows)

    def reload(self) -> None:
        """Run the generators and read all units again, as ``systemctl daemon-reload`` does."""
        self._bus.call(_SERVICE, _TOP, f"{_SERVICE}.Manager.Reload")

    def get(self, unit: str, key: str, interface: str = "Unit") -> Any:
        """Return one property, or None if this unit or this version of systemd has none of that name.

        ``GetAll`` would fail for a mount whose path is not UTF-8, and any user may make that by FUSE.
        """
        label = re.sub(rb"[^A-Za-z0-9]|^[0-9]", lambda found: b"_%02x" % found[0][0], os.fsencode(unit)).decode()
        method = "org.freedesktop.DBus.Properties.Get"
        try:
            return self._bus.call(_SERVICE, f"{_TOP}/unit/{label}", method, f"{_SERVICE}.{interface}", key)[0]
        except CallFailed as error:
            if error.name in _ABSENT:
                return None
            raise

    def units_pulled_in(self, unit: str) -> set[str]:
        """Return the unit, under its main name too, and all units that a start of it pulls in."""
        found, todo = {unit}, [self.get(unit, "Id") or unit]
        while todo:
            found.update(todo)
            todo = list({each for name in todo for key in PULLS_IN for each in self.get(name, key) or ()} - found)
        return found
