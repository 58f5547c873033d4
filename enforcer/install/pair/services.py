# SPDX-License-Identifier: GPL-2.0-or-later
"""The services of a node of a pair: wdmd, sanlock and ours."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
from collections.abc import Callable, Sequence
from pathlib import Path
from subprocess import TimeoutExpired

from enforcer.install import _sanlock_name, units
from enforcer.install.pair.settings_file import FileEdit
from enforcer.linux.distribution import read_text_or_empty
from enforcer.linux.processes import run
from enforcer.util import pasted as util_pasted
from enforcer.util.errors import EnforcerError, PrerequisiteMissing
from enforcer.util.manual import manual_page

Command = tuple[str, ...]
Runner = Callable[[Sequence[str]], tuple[int, str]]  # exit code and output
OURS = ("enforcer-revoker", "enforcer-keeper", "enforcerd", "enforcer-drain")
START_OURS: tuple[Command, ...] = (
    ("systemctl", "restart", "enforcer-keeper", "enforcerd"),
    ("systemctl", "enable", "--now", "enforcerd"),
)
OPTIONS = "etc/default/sanlock"  # Debian's, which switch the watchdog off
TIMEOUT_S = 180.0
_WATCHDOG_OFF = re.compile(r"^(\s*sanlock_opts=[^#\n]*-w ?)0(.*)$", re.MULTILINE)

_WDMD_DEVICES = ("watchdog", "watchdog0", "watchdog1")  # it tries each (setup_watchdog in wdmd/main.c)
_ADD_ONE = "give the machine a second watchdog"
_WATCHDOG_REMEDIES = {
    "systemd": f"set RuntimeWatchdogSec=0 in /etc/systemd/system.conf and run systemctl daemon-reexec, or {_ADD_ONE}",
    "sbd": f"SBD needs its own, so {_ADD_ONE}, or choose another store",
}


def run_command(command: Sequence[str]) -> tuple[int, str]:
    """Run a command that Ctrl-C does not reach."""
    path = f"{os.environ.get('PATH') or os.defpath}:/usr/sbin:/sbin"  # su(1) keeps a user's $PATH
    try:
        code, output = run.run_without_kill(command, TIMEOUT_S, env={**os.environ, "PATH": path}, keep=1 << 16)
    except OSError as error:
        return 127, f"{command[0]}: {error.strerror}"
    except TimeoutExpired:
        return 124, f"it has not ended within {TIMEOUT_S:.0f} s"
    return code, output.decode(errors="backslashreplace").strip()


def old_sanlock(runner: Runner = run_command) -> str:
    """Give the installed sanlock's version if it is older than 3.9.5, the first that was seen without its faults."""
    found = re.search(r"\b(\d+)\.(\d+)\.(\d+)\b", runner(("sanlock", "version"))[1])
    return found[0] if found and tuple(map(int, found.groups())) < (3, 9, 5) else ""


def _is_softdog(place: Path) -> bool:
    """Return True if a watchdog is softdog.

    A kernel without CONFIG_WATCHDOG_SYSFS reports no identity. There, softdog is the one without a parent device.
    """
    if identity := read_text_or_empty(place / "identity").strip():
        return identity == "Software Watchdog"
    return not (place / "device").exists() and (place.parents[2] / "module/softdog").exists()


class PairServices:
    """The services of the node below ``root``.

    Methods raise EnforcerError.
    """

    def __init__(self, runner: Runner = run_command, root: Path = Path("/")) -> None:
        self._runner, self._root = runner, root

    @property
    def runner(self) -> Runner:
        return self._runner

    @property
    def root(self) -> Path:
        return self._root

    def check(self) -> str:
        """Check that the units are installed, and that there is a watchdog. Returns a warning, or ""."""
        names = ("wdmd", "sanlock", *OURS)
        code, output = self._runner(("systemctl", "show", "--value", "-p", "LoadState", *names))
        if code:
            reason = output.partition("\n")[0]
            hint = f"for the single steps, see {manual_page('sanlock', 'Setting it up')}"
            raise PrerequisiteMissing(f"systemd does not answer: {reason}", hint=hint)
        for name, state in zip(names, output.split(), strict=False):
            if state != "loaded":
                install = "enforcer setup" if name in OURS else "install the package sanlock, which has wdmd too"
                hint = f"systemctl unmask {name}" if state == "masked" else install
                raise PrerequisiteMissing(f"the unit {name} is {state}", hint=hint)
        has_sbd = self._runner(("systemctl", "is-enabled", "sbd")) == (0, "enabled")
        taken = _check_watchdogs(self._root, has_sbd=has_sbd, wdmd_unit=self._runner(("systemctl", "cat", "wdmd"))[1])
        if self._root == Path("/") and units.has_systemd() and (bound := units.requiring("enforcerd")):
            raise EnforcerError(f"a restart of enforcerd would restart {bound[0]} too", hint=units.NOT_REQUIRES)
        return self._softdog_warning(taken)

    def _softdog_warning(self, taken: set[str]) -> str:
        """Return a warning if wdmd would take softdog, or "".

        Debian's wdmd loads softdog if it finds no watchdog. No device is opened here: that would start it.
        """
        found = sorted(x for x in (self._root / "sys/class/watchdog").glob("watchdog*") if x.name not in taken)
        soft = [place for place in found if _is_softdog(place)]
        if not soft or soft[0] != found[0]:  # wdmd takes the first
            return ""
        if others := [place.name for place in found if place not in soft]:
            remedy = f"Keep softdog from loading, so that wdmd takes /dev/{others[0]}, and reboot"
        else:
            remedy = (
                "Switch a hardware watchdog on in the firmware and load its driver, or give the virtual machine one"
            )
        danger = "It cannot reset a kernel that hangs, so a node that counts as dead may still write"
        return f"/dev/{soft[0].name} is softdog, and no hardware watchdog. {danger}. {remedy}."

    def sanlock_options(self) -> FileEdit | None:
        """The change by which sanlock uses the watchdog, if its options need one. Raises OSError too."""
        file = self._root / OPTIONS
        text = file.read_text() if file.exists() else ""
        lines = tuple(found.expand(r"\g<1>1\2") for found in _WATCHDOG_OFF.finditer(text))
        if not lines:
            return None
        if pasted := util_pasted.find_outside_comments(file.read_text("utf-8-sig")):
            line, odd = pasted
            raise EnforcerError(
                f"{file}:{line} has {util_pasted.describe_character(odd)}", hint=util_pasted.remedy(odd)
            )
        edited = _WATCHDOG_OFF.sub(r"\g<1>1\2", text)
        if _WATCHDOG_OFF.search(edited):
            raise EnforcerError(f"{file} cannot be edited safely", hint="take each -w 0 out of it, and run this again")
        return FileEdit(file, edited, lines)

    def sanlock_name(self) -> FileEdit | None:
        """Make the drop-in by which an old sanlock keeps its name over a crash, if it needs one."""
        if not old_sanlock(self._runner) or _sanlock_name.is_named(self._root):
            return None
        lines = _sanlock_name.drop_in(self._runner(("systemctl", "cat", "sanlock"))[1])
        return FileEdit(self._root / _sanlock_name.DROP_IN, "\n".join([*lines, ""]), tuple(lines)) if lines else None

    def sanlock_start_commands(self) -> tuple[Command, ...]:
        """List the commands after which sanlock runs with the watchdog. In a lock space, its name waits for a boot."""
        start = ("systemctl", "enable", "--now", "wdmd", "sanlock")  # this reloads the units too
        status = self._status()
        space = re.search(r"^s ([^:]+):", status, re.MULTILINE)
        if "use_watchdog=0" in status and space:
            what = f"sanlock runs without a watchdog, and cannot be restarted while it is in the lock space {space[1]}"
            raise EnforcerError(what, hint=f"take -w 0 out of /{OPTIONS}, reboot, and run this again")
        if "use_watchdog=0" in status or (status and not space and self.sanlock_name()):
            return start, ("systemctl", "restart", "sanlock")
        return (start,)

    def sanlock_is_ready(self) -> bool:
        """True once sanlock answers."""
        status = self._status()
        if "use_watchdog=0" in status:
            hint = "remove -w 0 from its options, and use_watchdog from /etc/sanlock/sanlock.conf; then run this again"
            raise EnforcerError("sanlock still runs without a watchdog", hint=hint)
        return bool(status)

    def run(self, command: Command) -> None:
        code, output = self._runner(command)
        if code:
            raise EnforcerError(f"{shlex.join(command)} failed: {output}", hint="fix that, and run this again")

    def _status(self) -> str:
        """Return the status output of the running sanlock; "" if none runs."""
        code, output = self._runner(("sanlock", "client", "status", "-D"))
        return "" if code else output


def _check_watchdogs(root: Path, *, has_sbd: bool, wdmd_unit: str) -> set[str]:
    """Name the watchdogs that other programs have. Raises PrerequisiteMissing if none is left.

    ``has_sbd``: its unit is enabled. It starts with the cluster, which may be stopped for the set-up.
    No device is opened: that would start it.
    """
    present = {_numbered(name) for name in _WDMD_DEVICES if (root / "dev" / name).exists()}
    if not present:
        hint = "switch it on in the firmware and load its driver, or give the virtual machine one"
        raise PrerequisiteMissing("this machine has no watchdog, which sanlock needs", hint=hint)
    users = {**_watchdog_openers(root), **({_sbd_watchdog(root): "sbd"} if has_sbd else {})}
    if present <= users.keys():
        user = users[min(present)]
        hint = _WATCHDOG_REMEDIES.get(user, f"stop {user}, or {_ADD_ONE}")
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


def _watchdog_openers(root: Path) -> dict[str, str]:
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
