# SPDX-License-Identifier: GPL-2.0-or-later
"""Real sanlock daemons side by side, one for each host, over images that they share.

They run without privilege (``SANLOCK_PRIVILEGED=0``, ``SANLOCK_RUN_DIR``; src/env.c) and without a watchdog, so a host
that was stopped is not reset here. With an io_timeout of 1 s a host joins in 3 s, and is dead 68 s after a renewal.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from dataclasses import dataclass, field
from pathlib import Path

from enforcer.linux.descriptors import memfd_create
from tools.lab.debian_programs import this_machine
from tools.lab.servers.listening import listens
from tools.lab.unpacked import unpacked

_PACKAGES = ("sanlock", "libsanlock1", "libsanlock-client1", "libc6", "libblkid1", "libuuid1")
_MORE_PACKAGES = {
    "bookworm": ("libaio1",),
    "trixie": ("libaio1t64",),
    "sid": ("libaio1t64", "libdevmapper1.02.1", "libselinux1", "libudev1", "libpcre2-8-0"),
}


def program(release: str = "") -> list[str]:
    """Give the command for the sanlock of a Debian release, or of this machine. Raises OSError, KernelError."""
    if release in ("", this_machine()):
        if not (found := shutil.which("sanlock", path=f"{os.environ.get('PATH', '')}:/usr/sbin")):
            raise FileNotFoundError("sanlock is missing: apt install sanlock")
        return [found]
    root = unpacked(*_PACKAGES, *_MORE_PACKAGES[release], release=release)
    libraries = ":".join(sorted({str(file.parent) for file in root.rglob("lib*.so.*")}))
    loader = next(file for file in root.rglob("ld-linux*") if not file.is_symlink())
    return [str(loader), "--library-path", libraries, str(root / "usr/sbin/sanlock")]


def create(image: Path) -> None:
    """Make an empty image in memory, or on disk where memory has no O_DIRECT (before Linux 6.6).

    A busy machine's disk can stall for 8 io_timeouts. sanlock then kills the holder of a lease, which is this process.
    """
    memory = memfd_create(image.name)
    path = f"/proc/{os.getpid()}/fd/{memory}"
    try:
        os.close(os.open(path, os.O_RDWR | os.O_DIRECT))
    except OSError:
        os.close(memory)
        image.touch()
    else:
        image.symlink_to(path)


@dataclass
class SanlockHost:
    """The daemon of one host."""

    number: int
    place: Path
    process: subprocess.Popen[bytes] | None = None
    release: str = ""
    options: tuple[str, ...] | None = None  # in the place of a name that outlasts a restart

    @property
    def socket(self) -> str:
        return str(self.place / "sanlock.sock")

    def start(self) -> None:
        """Nothing happens if it runs already. Raises OSError."""
        if self.process is not None and self.process.poll() is None:
            return
        self.place.mkdir(exist_ok=True)
        options = ("-e", f"host-{self.number}") if self.options is None else self.options
        command = [*program(self.release), "daemon", "-D", "-w", "0", "-h", "0", "-l", "0", *options]
        with open(self.place / "log", "wb") as log:
            self.process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**os.environ, "SANLOCK_PRIVILEGED": "0", "SANLOCK_RUN_DIR": str(self.place)},
            )
        if not listens(self.socket, self.process):
            raise OSError(f"sanlock did not start: {(self.place / 'log').read_text()[-500:]}")

    def signal(self, number: signal.Signals) -> None:
        """Back when it has taken effect: until every thread has stopped, one may still answer."""
        assert self.process is not None
        self.process.send_signal(number)
        tasks = Path(f"/proc/{self.process.pid}/task")
        while number == signal.SIGSTOP and any(b") T " not in (task / "stat").read_bytes() for task in tasks.iterdir()):
            time.sleep(0.001)

    def kill(self) -> None:
        """As if the machine had lost its power."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None
            Path(self.socket).unlink(missing_ok=True)


@dataclass
class SanlockHosts:
    """As many hosts as a test asks for; those that run are used again."""

    place: Path
    hosts: dict[int, SanlockHost] = field(default_factory=dict)
    release: str = ""
    options: tuple[str, ...] | None = None

    def host(self, number: int) -> SanlockHost:
        new = SanlockHost(number, self.place / f"host-{number}", release=self.release, options=self.options)
        host = self.hosts.setdefault(number, new)
        if host.process is None:
            host.start()
        return host

    def stop(self) -> None:
        for host in self.hosts.values():
            host.kill()
