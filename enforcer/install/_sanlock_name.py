# SPDX-License-Identifier: GPL-2.0-or-later
"""A name for sanlock that outlasts a crash. sanlock's unit runs this module before each start.

sanlock 3.8.5 draws a new name at each start. After a crash it then takes its own host id for another machine's, and
waits until that counts as dead. A name in a file would go to each clone, so it is read from the hardware every time.
"""

from __future__ import annotations

import contextlib
import re
import sys
from pathlib import Path

from enforcer.linux.distribution import read_text_or_empty
from enforcer.linux.hardware import hardware_identity

DROP_IN = "etc/systemd/system/sanlock.service.d/90-enforcer-name.conf"
_ENVIRONMENT = "run/enforcer-sanlock-name"
_VARIABLE = "SANLOCK_NAME_OPTION"
_NAME_BYTES = 48


def drop_in(unit: str) -> list[str]:
    """Make the drop-in's lines from the output of ``systemctl cat``. None are needed if it is in force.

    An ``-e`` of the administrator comes later in the command, and wins.
    """
    commands = re.findall(r"^\s*ExecStart\s*=\s*(.*)", unit.replace("\\\n", " "), re.MULTILINE)
    found = re.fullmatch(r"(\S*/sanlock\s+daemon)\b(.*)", commands[-1]) if commands else None
    if found is None or _VARIABLE in unit:
        return []
    return [
        "[Service]",
        f"ExecStartPre=-{sys.executable} -I -m enforcer.install._sanlock_name",
        f"EnvironmentFile=-/{_ENVIRONMENT}",
        "ExecStart=",
        f"ExecStart={found[1]} ${_VARIABLE}{found[2]}",
    ]


def is_named(root: Path) -> bool:
    """Return True if an administrator has given sanlock a name."""
    files = ("etc/sanlock/sanlock.conf", "etc/default/sanlock")
    return any(
        re.search(r"""^\s*(our_host_name\s*=|sanlock_opts=.*[\s"']-e)""", read_text_or_empty(root / x), re.M)
        for x in files
    )


def option(root: Path) -> str:
    """Give sanlock's option for its name; "" if the machine has no identity, or sanlock has a name."""
    identity = hardware_identity(root)
    return f"-e {identity}" if 0 < len(identity) < _NAME_BYTES and not is_named(root) else ""


def remove() -> None:
    with contextlib.suppress(OSError):
        Path("/", DROP_IN).unlink()
        Path("/", DROP_IN).parent.rmdir()


if __name__ == "__main__":
    Path("/", _ENVIRONMENT).write_text(f'{_VARIABLE}="{option(Path("/"))}"\n')
