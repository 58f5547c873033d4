# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the programs that have a watchdog which wdmd would need. No device is opened: that would start it."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path

from enforcer.linux.distribution import read_text_or_empty
from enforcer.util.errors import PrerequisiteMissing

_WDMD_DEVICES = ("watchdog", "watchdog0", "watchdog1")  # it tries each (setup_watchdog in wdmd/main.c)
_SECOND = "give the machine a second watchdog"
_REMEDIES = {
    "systemd": f"set RuntimeWatchdogSec=0 in /etc/systemd/system.conf and run systemctl daemon-reexec, or {_SECOND}",
    "sbd": f"SBD needs its own, so {_SECOND}, or choose another store",
}


def check(root: Path, *, has_sbd: bool, wdmd_unit: str) -> set[str]:
    """Name the watchdogs that other programs have. Raises PrerequisiteMissing if none is left.

    ``has_sbd``: its unit is enabled. It starts with the cluster, which may be stopped for the set-up.
    """
    present = {_numbered(name) for name in _WDMD_DEVICES if (root / "dev" / name).exists()}
    if not present:
        hint = "switch it on in the firmware and load its driver, or give the virtual machine one"
        raise PrerequisiteMissing("this machine has no watchdog, which sanlock needs", hint=hint)
    users = {**_openers(root), **({_sbd_watchdog(root): "sbd"} if has_sbd else {})}
    if present <= users.keys():
        user = users[min(present)]
        hint = _REMEDIES.get(user, f"stop {user}, or {_SECOND}")
        raise PrerequisiteMissing(f"{user} uses /dev/{min(present)}, so no watchdog is left for sanlock", hint=hint)
    free = sorted(present - users.keys())
    files = re.findall(r"^EnvironmentFile=-?/(\S+)", wdmd_unit, re.MULTILINE)
    options = "\n".join([*(read_text_or_empty(root / file) for file in files), wdmd_unit])
    named = re.findall(r"^[^#\n]*(?:-w|--watchdog)[ =]*/dev/(\w+)", options, re.MULTILINE)
    first = _numbered(named[-1]) if named else min(present)
    if users.get(first) == "sbd":  # wdmd starts first, and without its watchdog SBD keeps the cluster from starting
        where = f"the options in /{files[-1]}" if files else "ExecStart with systemctl edit --full wdmd"
        hint = f"add -w /dev/{free[0]} to {where}, and reboot"
        raise PrerequisiteMissing(f"wdmd would take /dev/{first} away from sbd", hint=hint)
    return set(users)


def _openers(root: Path) -> dict[str, str]:
    found = {}
    for process in (root / "proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # processes end, and close their files
            for descriptor in (process / "fd").iterdir():
                with contextlib.suppress(OSError):
                    if re.fullmatch(r"/dev/watchdog\d*", str(device := descriptor.readlink())):
                        found[_numbered(device.name)] = read_text_or_empty(process / "comm").strip()
    return {device: user for device, user in found.items() if user != "wdmd"}


def _sbd_watchdog(root: Path) -> str:
    text = "\n".join(read_text_or_empty(root / "etc" / folder / "sbd") for folder in ("default", "sysconfig"))
    named = re.findall(r"""^\s*(?:export\s+)?SBD_WATCHDOG_DEV\s*=\s*["']?/dev/(\w+)""", text, re.MULTILINE)
    return _numbered(named[-1] if named else "watchdog")


def _numbered(name: str) -> str:
    return "watchdog0" if name == "watchdog" else name
