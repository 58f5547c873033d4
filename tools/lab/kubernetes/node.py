# SPDX-License-Identifier: GPL-2.0-or-later
"""A machine of a cluster on loopback, without a guest. Each boot is one process of ``node_program.py``.

It has the shipped policy and its kubelet's identity. No kubelet runs, so this module registers the Node.
"""

from __future__ import annotations

import json
import shutil
import signal
import socket
import subprocess
import sys
import time
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple, Self

import tomlkit

from enforcer.install.kubernetes.files import first_rule
from tools.lab import pace, process
from tools.lab.kubernetes.control_plane import ControlPlane
from tools.lab.machines.images import CHECKOUT

ISCSI = "host3/session1"  # the shipped rule names disks that are attached in this way
LOCAL = "host0"  # no rule names these
TAINT = {"key": "node.kubernetes.io/out-of-service", "value": "nodeshutdown", "effect": "NoExecute"}
ANSWER_S = 180.0
Program = Literal["daemon", "keeper"]


class NoAnswer(Exception):
    """The machine is off, or its process has failed."""


class Ran(NamedTuple):
    """The result of a command. ``text``: stdout and stderr."""

    code: int
    text: str


class Node:
    """Its files are in the new directory ``place``, whose path must be short enough for sockets.

    A disk is a number, which means the same LUN on all machines. A second ``Node`` of one name is another machine,
    unless it is given the same ``system_uuid``. Several threads may call it at once.
    """

    def __init__(
        self,
        plane: ControlPlane,
        name: str,
        place: Path,
        *,
        ttl_s: int = 40,
        endpoints: Sequence[str] = (),
        system_uuid: str = "",
        audit: bool = False,
    ) -> None:
        self.name = name
        self.place = place
        self.system_uuid = system_uuid or str(uuid.uuid4())
        self.boot_id = ""
        self.log = place / "journal"
        self._plane = plane
        self._path = f"/api/v1/nodes/{name}"
        self._process: subprocess.Popen[bytes] | None = None
        (place / "policy.d").mkdir(parents=True)
        (place / "policy.d/70-kubernetes.toml").write_text(first_rule(audit=audit))
        pem = str(shutil.copy(plane.kubelet_identity(name), place / "kubelet.pem"))
        access = {"endpoints": [*endpoints] or [plane.url], "ca": str(plane.ca), "cert": pem, "key": pem}
        paths = {f"{kind}_dir": str(place / kind) for kind in ("run", "state", "log")}
        settings = {
            "node": {"name": name},
            "daemon": {"group": "no-such-group"},
            "paths": {**paths, "bpffs": str(place / "no-pins"), "policy_dirs": [str(place / "policy.d")]},
            "store": {"kind": "kubernetes", **access, "ttl": f"{ttl_s}s", "renew": f"{ttl_s / 4}s"},
        }
        (place / "enforcer.toml").write_text(tomlkit.dumps(settings))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.power_off()

    # -- the machine -------------------------------------------------------------------------------------------------

    def boot(self, *, boot_id: str = "", register: bool = True) -> Self:
        """Start without disks, and wait until the daemon serves. Only the state and the logs outlive a boot."""
        self.power_off()
        for each in ("run", "root"):
            shutil.rmtree(self.place / each, ignore_errors=True)
        self.boot_id = boot_id or str(uuid.uuid4())
        (self.place / "boot-id").write_text(self.boot_id)
        if register:
            self.register()
        command = [sys.executable, "-m", "tools.lab.kubernetes.node_program", str(self.place), self.system_uuid]
        started = self._process = process.start(command, self.log, CHECKOUT)
        pace.until(120, lambda: (self.place / "run/lab.sock").exists() or started.poll() is not None, self._tail)
        self.start("keeper")
        self.start("daemon")
        return self

    def power_off(self) -> None:
        """End at once, and tell nobody."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def pause(self) -> None:
        """Freeze the whole machine. Its clock goes on."""
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        assert self._process is not None
        self._process.send_signal(signal.SIGCONT)

    # -- its Node ----------------------------------------------------------------------------------------------------

    def register(self) -> None:
        """Create the Node if there is none, and put this machine and this boot into its status."""
        status = {"status": {"nodeInfo": {"bootID": self.boot_id, "systemUUID": self.system_uuid}}}
        if self._call("POST", "/api/v1/nodes", {"metadata": {"name": self.name}, **status}, or_status=409) == 409:
            self._call("PATCH", f"{self._path}/status", status)

    def delete_node(self) -> None:
        self._call("DELETE", self._path, or_status=404)

    def taint(self, *, tainted: bool = True) -> None:
        """Set or remove ``out-of-service`` on the Node of this name, whichever machine has registered it."""
        self._call("PATCH", self._path, {"spec": {"taints": [TAINT] * tainted}})

    def _call(self, method: str, path: str, body: object = None, *, or_status: int = 200) -> int:
        status, answer = self._plane.call(method, path, body)
        if status >= 300 and status != or_status:
            raise OSError(f"{method} {path}: {status} {answer}")
        return status

    # -- its programs ------------------------------------------------------------------------------------------------

    def start(self, program: Program) -> None:
        self.ask("start", program)

    def stop(self, program: Program) -> None:
        """End it in order. The gate stays in force."""
        self.ask("stop", program)

    def ended(self, program: Program) -> str:
        """The error with which it has ended, "stopped", or "" while it runs. Nothing starts it again by itself."""
        return str(self.ask("ended", program))

    def enforcer(self, *words: str) -> Ran:
        """Run the command of that name."""
        return Ran(*self.ask("enforcer", *words))

    # -- its disks ---------------------------------------------------------------------------------------------------

    def attach(self, disk: int, wire: str = ISCSI) -> None:
        """Add the disk, unless it is there."""
        self.ask("attach", disk, wire)

    def detach(self, disk: int) -> None:
        self.ask("detach", disk)

    def mount(self, disk: int, *, within_s: float = 0) -> str:
        """Mount, and try again for so long, as a kubelet does. Returns "", or the reason and remedy of the refusal."""
        limit = pace.Limit(within_s)
        while (refusal := str(self.ask("mount", disk))) and not limit.over():
            time.sleep(1)
        return refusal

    def umount(self, disk: int) -> None:
        """End the use. The daemon gives the lease back afterwards."""
        self.ask("umount", disk)

    def ask(self, verb: str, *arguments: object) -> Any:
        """Call a method of ``node_program.Verbs``. Raises NoAnswer."""
        try:
            with socket.socket(socket.AF_UNIX) as line:
                line.settimeout(ANSWER_S)
                line.connect(str(self.place / "run/lab.sock"))
                line.sendall(json.dumps([verb, *arguments]).encode() + b"\n")
                with line.makefile() as answer:
                    return json.loads(answer.readline())
        except (OSError, ValueError) as error:
            raise NoAnswer(f"{self.name} has not answered {verb} ({error}):\n{self._tail()}") from None

    def _tail(self) -> str:
        return process.tail(self.log)
