# SPDX-License-Identifier: GPL-2.0-or-later
"""The udev rule that keeps udev from probing sanlock's lease disk after each write.

udev probes a disk whenever a program that had it open for writing closes it (``watch`` in udev(7)). The rule lies in
/run, and the daemon writes it at each start, so it follows the settings. udev loads it at one of its next events.
"""

from __future__ import annotations

import contextlib
import logging
import re
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

from enforcer.linux.files import atomic_file

log = logging.getLogger(__name__)
RULE = "run/udev/rules.d/99-enforcer-leases.rules"
_MARK = "ENFORCER_LEASE_DISK"
_WATCH_AGAIN = (("udevadm", "control", "--reload"), ("udevadm", "trigger", f"--property-match={_MARK}=1"))
_TIMEOUT_S = 10.0


def _run(command: Sequence[str]) -> None:
    subprocess.run(command, check=True, timeout=_TIMEOUT_S, stdin=subprocess.DEVNULL, capture_output=True)


def _rule_text(device: str) -> str:
    """Build a rule for each device that claims this name.

    The paths of a multipath map have its ``wwn-`` link too.
    """
    if not device.startswith("/dev/"):
        return ""
    name = re.sub(r"[^\w#+.:=@/-]", "?", device.removeprefix("/dev/"))  # udev would take others for syntax
    matches = (f'SUBSYSTEM=="block", {key}=="{name}"' for key in ("KERNEL", "SYMLINK"))
    rules = "".join(f'{match}, ENV{{{_MARK}}}="1", OPTIONS:="nowatch"\n' for match in matches)
    return f"# Written by enforcerd for [store] device.\n{rules}"


def update_rule(device: str, root: Path = Path("/"), run: Callable[[Sequence[str]], None] = _run) -> None:
    """Write the rule for this device, or remove it for "". An earlier disk is watched again. Raises nothing."""
    file, rule = root / RULE, _rule_text(device)
    try:
        before = file.read_text(errors="replace") if file.exists() else ""
        if rule == before:
            return
        if rule:
            with contextlib.suppress(FileExistsError):
                file.parent.mkdir()  # without udev, there is no /run/udev
                file.parent.chmod(0o755)  # whatever the daemon's umask is
            atomic_file.write(file, rule, mode=0o644)
        else:
            file.unlink()
        for command in _WATCH_AGAIN if before else ():
            run(command)
    except (OSError, subprocess.SubprocessError) as error:
        log.info("udev's rule for the disk of the leases is not up to date: %s", error)
