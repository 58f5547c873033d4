# SPDX-License-Identifier: GPL-2.0-or-later
"""Debian's tgt and istgt on the host's loopback: iSCSI storage that is not LIO, and has other faults.

Their packages are only unpacked, so no service is installed. The libraries that they need come with QEMU and Python.
Each has one TCP port, and none for its control.
"""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Sequence
from pathlib import Path

from tools.lab import pace, process
from tools.lab.debian_programs import this_machine
from tools.lab.kernels import KernelError
from tools.lab.servers.listening import START_S
from tools.lab.servers.ports import free_ports
from tools.lab.unpacked import unpacked

BASE = "iqn.2026-11.lab"
LUN_MIB = 32
_LISTENING, _LOOPBACK = "0A", "0100007F"  # as /proc/net/tcp writes them
# tgtd listens for iSER on every RDMA adapter that it finds, and has no option against that.
_WITHOUT_RDMA = '[ ! -d /dev/infiniband ] || mount -t tmpfs none /dev/infiniband && exec "$@"'
_ISTGT = """
[Global]
  NodeBase "{base}"
  PidFile {place}/pid
  AuthFile {place}/auth
  MediaDirectory {place}
  DiscoveryAuthMethod None
  Timeout 300
  NopInInterval 0
[UnitControl]
  AuthMethod None
  Netmask 127.0.0.1
[PortalGroup1]
  Portal DA1 127.0.0.1:{port}
[InitiatorGroup1]
  InitiatorName "ALL"
  Netmask 127.0.0.1
[LogicalUnit1]
  TargetName istgt
  Mapping PortalGroup1 InitiatorGroup1
  AuthMethod None
  UnitType Disk
  QueueDepth 0
"""


class TargetError(Exception):
    """A target cannot be had, or does not start as it should."""


class Target:
    """One iSCSI target with its own folder below ``workdir``. Each LUN has an empty ext4."""

    name: str
    first_lun: int

    def __init__(self, workdir: Path, luns: int) -> None:
        self.iqn = f"{BASE}:{self.name}"
        (self.port,) = free_ports(1)
        self._place = workdir / self.name
        self._images = {lun: self._place / f"lun{lun}" for lun in range(self.first_lun, self.first_lun + luns)}
        self._server: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start it with new LUNs. Raises TargetError, TooLate."""
        self._place.mkdir(exist_ok=True)
        for image in self._images.values():
            image.unlink(missing_ok=True)
            _run(["mkfs.ext4", "-qF", "-E", "lazy_itable_init=0", str(image), f"{LUN_MIB}M"])
        log = self._place / "log"
        self._server = server = process.start(self._command(), log)
        try:
            pace.until(START_S, lambda: server.poll() is not None or listeners(server.pid), f"{self.name} is silent")
            # If its port is taken, tgtd listens on all addresses instead. It has no LUN yet.
            if (found := listeners(server.pid)) != {f"{_LOOPBACK}:{self.port:04X}"}:
                raise TargetError(f"{self.name} should listen on its port alone, and has {found}: {process.tail(log)}")
            self._export()
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        if self._server is not None:
            process.stop(self._server, patience_s=0)  # tgtd ignores SIGTERM
            self._server = None

    def _program(self, name: str) -> list[str]:
        """Return the command that runs one of its programs, which is downloaded once. Raises TargetError."""
        try:
            root = unpacked(self.name)
        except KernelError as error:
            release = this_machine() or "this system"
            raise TargetError(f"the lab needs Debian's {self.name}, and gets none for {release}: {error}") from None
        return ["env", f"TGT_IPC_SOCKET={self._place}/control", str(root / "usr/sbin" / name)]

    def _command(self) -> list[str]:
        raise NotImplementedError

    def _export(self) -> None:
        """Give the running server its LUNs, unless it has read them from a file."""


class Tgt(Target):
    """It lacks READ FULL STATUS and PREEMPT AND ABORT."""

    name, first_lun = "tgt", 1  # LUN 0 is its controller

    def _command(self) -> list[str]:
        server = [*self._program("tgtd"), "--foreground", "--iscsi", f"portal=127.0.0.1:{self.port}"]
        return ["unshare", "--mount", "sh", "-c", _WITHOUT_RDMA, "sh", *server]

    def _export(self) -> None:
        admin = [*self._program("tgtadm"), "--lld", "iscsi"]
        show = [*admin, "--mode", "target", "--op", "show"]
        pace.until(START_S, lambda: not subprocess.run(show, capture_output=True).returncode, "tgtd takes no command")
        admin += ["--tid", "1", "--mode"]
        _run([*admin, "target", "--op", "new", "--targetname", self.iqn])
        for lun, image in self._images.items():
            _run([*admin, "logicalunit", "--op", "new", "--lun", str(lun), "--backing-store", str(image)])
        _run([*admin, "target", "--op", "bind", "--initiator-address", "127.0.0.1"])


class Istgt(Target):
    """Its reservation outlasts the holder's key, and a holder that preempts its own key loses that."""

    name, first_lun = "istgt", 0

    def _command(self) -> list[str]:
        luns = "".join(f"  LUN{lun} Storage {image} {LUN_MIB}MB\n" for lun, image in self._images.items())
        settings = self._place / "istgt.conf"
        settings.write_text(_ISTGT.format(base=BASE, place=self._place, port=self.port) + luns)
        (self._place / "auth").touch()
        return [*self._program("istgt"), "-D", "-c", str(settings)]


def listeners(pid: int) -> set[str]:
    """List the TCP addresses on which a process listens, as /proc/net writes them."""
    files = set()
    for link in Path(f"/proc/{pid}/fd").glob("*"):
        with contextlib.suppress(OSError):
            files.add(str(link.readlink()))
    rows = [line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()[1:]]
    return {row[1] for row in rows if row[3] == _LISTENING and f"socket:[{row[9]}]" in files}


def _run(command: Sequence[str]) -> None:
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        raise TargetError(f"{' '.join(command)} has failed: {done.stderr.strip()}")
