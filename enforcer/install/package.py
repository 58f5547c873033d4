# SPDX-License-Identifier: GPL-2.0-or-later
"""What the scripts of the Debian and RPM packages do: ``python3 -m enforcer.install.package configure|remove``."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from enforcer import settings
from enforcer.install import layout
from enforcer.install.node import Root
from enforcer.keeper.watchdog_hold import Sight
from enforcer.kernel import program
from enforcer.lost.named import read_named
from enforcer.model.errors import EnforcerError

DAEMONS = ("enforcerd", "enforcer-keeper", "enforcer-revoker")
_OF_MAKE_INSTALL = Path("/opt/mount-enforcer")


def _say(text: str) -> None:
    print(f"mount-enforcer: {text}", file=sys.stderr)


def _has_systemd() -> bool:
    """False in a chroot: the gate in the kernel is then another system's."""
    return Path("/run/systemd/system").is_dir() and subprocess.call(["systemd-detect-virt", "-q", "--chroot"]) != 0


def configure() -> None:
    """After the files are unpacked. Raises EnforcerError, OSError."""
    root = Root(Path("/"))
    root.configure(Path("/usr"))
    for word, what in root.done:
        if word == "note":
            _say(what)
    for page in (path for path in layout.shipped(Path("/usr")) if path.startswith("/usr/share/man/")):
        if Path(f"{page}.gz").exists():
            Path(page).unlink(missing_ok=True)  # "make install" has left it, and man(1) would show it
    if _OF_MAKE_INSTALL.is_dir():
        _say(f"the services do not use {_OF_MAKE_INSTALL} any more; remove it unless a program of yours does")
    if ("wrote", layout.SETTINGS) in root.done:
        _say("nothing is enforced yet; go on with /usr/share/doc/mount-enforcer/docs/getting-started.md")
    if _has_systemd():
        _restart()


def _restart() -> None:
    """One after the other, because the revoker ends only while the keeper runs. The pinned programs go on refusing."""
    invoke = shutil.which("deb-systemd-invoke") or "systemctl"  # the first obeys policy-rc.d
    for unit in (f"{name}.service" for name in reversed(DAEMONS)):
        if spreads_to := _requiring(unit):
            _say(f"{unit} was not restarted, because systemd would restart {', '.join(spreads_to)} with it")
            _say("require enforcer-prepare@ instead (docs/installing.md), run systemctl daemon-reload, and restart it")
        elif subprocess.call([invoke, "try-restart", unit]):
            _say(f"{unit} did not start; journalctl -u {unit} says why")


def _requiring(unit: str) -> list[str]:
    """Active units that a restart of this one spreads to. Version 0.1.0 told people to write such fstab entries."""
    shown = subprocess.run(
        ["systemctl", "show", "--value", "-p", "RequiredBy,BoundBy", unit], capture_output=True, text=True
    )
    return [name for name in shown.stdout.split() if not subprocess.call(["systemctl", "-q", "is-active", "--", name])]


def remove() -> None:
    """Before the files go. Raises EnforcerError while the node has leases, and OSError."""
    if _has_systemd():
        paths = settings.Paths()
        with contextlib.suppress(EnforcerError):  # a mistake in the settings must not keep the package for ever
            paths = settings.load(None, fencing=False).paths
        pins, run_dir = Path(paths.bpffs), Path(paths.run_dir)
        if pins.exists() and (Sight(pins, run_dir).in_use() or read_named(run_dir)):
            hint = "enforcer drain; or to remove it all the same: systemctl stop enforcerd && enforcerd --detach"
            raise EnforcerError("this node holds leases, and would lose them while they are in use", hint=hint)
        subprocess.call(["systemctl", "stop", "enforcer-metrics.timer", *DAEMONS])
        program.remove_pins(pins)
    with contextlib.suppress(FileNotFoundError):
        subprocess.call(
            ["systemctl", "-q", "--no-reload", "disable", "enforcer-drain", "enforcer-metrics.timer", *DAEMONS]
        )
    with contextlib.suppress(OSError):
        Path(layout.EARLY).unlink()
        Path(layout.EARLY).parent.rmdir()
    with contextlib.suppress(OSError):
        for number, line in enumerate(Path("/etc/fstab").read_bytes().splitlines(), 1):
            if b"requires=enforcer" in line.partition(b"#")[0]:
                _say(f"/etc/fstab:{number} requires a unit of this package, so it will not be mounted at the next boot")


def main(arguments: Sequence[str]) -> int:
    """Returns the exit code."""
    os.umask(0o022)
    try:
        {"configure": configure, "remove": remove}[arguments[0]]()
    except (EnforcerError, OSError, ValueError) as error:
        _say(f"{error}\n  hint: {error.hint}" if isinstance(error, EnforcerError) else str(error))
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
