# SPDX-License-Identifier: GPL-2.0-or-later
"""One node of a cluster on this machine: namespaces, a network cable, files, and the programs of some Debian release.

Its programs are those of this machine, or those of another release from a root that ``tools.lab.debian_programs`` made.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, TYPE_CHECKING

if TYPE_CHECKING:
    from lab_pacemaker import Lab

ROOT = Path(__file__).resolve().parents[2]
HERE = Path(__file__).resolve().parent
PATIENCE_S = 180.0  # for whatever the cluster does by itself: only a fault makes it last so long, whatever runs beside
PYTHON = "/usr/bin/python3"  # of the node's own release, as for the daemon

FIRST = "import os,time\nwhile True:\n try: os.wait()\n except ChildProcessError: time.sleep(.1)\n"


class LabError(AssertionError):
    """The cluster did not do what the test stands on."""


def wait_for(what: str, look: Callable[[], object], limit_s: float = PATIENCE_S) -> None:
    """Until ``look()`` is true. Raises LabError with ``what``."""
    end = time.monotonic() + limit_s
    while not look():
        if time.monotonic() > end:
            raise LabError(f"after {limit_s:g} s not yet: {what}")
        time.sleep(0.3)  # each look starts programs, which take the CPU from the cluster


def _number(device: str) -> str:
    """Major and minor, as mknod takes them."""
    number = Path(device).stat().st_rdev
    return f"{os.major(number)} {os.minor(number)}"


def run(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL, timeout=PATIENCE_S)
    if done.returncode:
        raise LabError(f"{' '.join(command)}: {done.returncode} {done.stderr.strip()[-500:]}")
    return done.stdout


class Space:
    """A set of namespaces with its first process."""

    def __init__(self, *flags: str) -> None:
        command = ["setpriv", "--pdeathsig", "KILL", "unshare", "-n", *flags, "--fork", "--kill-child=KILL"]
        first = [sys.executable, "-I", "-S", "-c", FIRST]
        self._outer = subprocess.Popen([*command, *first], stdin=subprocess.DEVNULL)
        children = Path(f"/proc/{self._outer.pid}/task/{self._outer.pid}/children")
        wait_for("namespaces", lambda: children.read_text().split(), 10)
        self.pid = int(children.read_text().split()[0])
        self.alive = True

    def end(self) -> None:
        """Everything in it dies, at once."""
        if self.alive:
            self.alive = False
            self._outer.kill()  # and with it the first process, and so all others
            self._outer.wait()


class Node:
    """One node of the cluster, powered on by ``boot()``."""

    def __init__(self, lab: Lab, number: int, domain: str) -> None:
        self.lab, self.number, self.host = lab, number, f"ha{number}"
        self.name = self.host + domain  # in Pacemaker
        self.space: Space | None = None

    def enter(self, *command: str) -> list[str]:
        """The command line that runs ``command`` inside."""
        assert self.space is not None
        return ["nsenter", "-t", str(self.space.pid), "-m", "-u", "-i", "-n", "-p", "--", *command]

    def run(self, *command: str) -> str:
        """Its standard output. Raises LabError if it fails."""
        return run(*self.enter(*command))

    def start(self, *command: str, stdout: int | IO[bytes] = subprocess.DEVNULL) -> subprocess.Popen[bytes]:
        """Run ``command`` inside, beside the test; it ends with the test, or with what this returns."""
        dies = ("setpriv", "--pdeathsig", "KILL")  # nsenter is a process of its own, and so needs it too
        full = [*dies, *self.enter(*dies, *command)]
        child = subprocess.Popen(
            full, stdin=subprocess.DEVNULL, stdout=stdout, stderr=self.lab.log, cwd=ROOT, start_new_session=True
        )
        self.lab.children.append(child)
        return child

    def boot(self) -> None:
        """Namespaces, network, files; no daemon yet."""
        lab = self.lab
        self.space = Space("-m", "-u", "-i", "-p", "--mount-proc", "--propagation", "private")
        ip = ("nsenter", "-t", str(lab.switch.pid), "-n", "ip", "link")
        # its end goes with its network, which the kernel clears up when it likes
        subprocess.run([*ip, "del", self.host], capture_output=True, stdin=subprocess.DEVNULL)
        run(*ip, "add", self.host, "type", "veth", "peer", "name", "eth0", "netns", str(self.space.pid))
        run(*ip, "set", self.host, "master", "br0", "up")
        script = f"""
            set -e
            {self._programs()}
            mount -t tmpfs -o mode=755 lab /mnt
            cp -ax /dev/. /mnt/
            mount --move /mnt /dev
            hostname {self.host}
            ip link set lo up; ip addr add 10.77.0.{self.number}/24 dev eth0; ip link set eth0 up
            for d in /etc/corosync /var/lib/corosync /var/log/corosync /var/log/pacemaker /run /dev/shm; do
              mount -t tmpfs -o mode=755 lab $d; done
            chmod 1777 /dev/shm
            mount -t tmpfs lab /var/lib/pacemaker
            mkdir -p /dev/pts /dev/disk/by-label /dev/disk/by-uuid /run/crm /run/lock /run/resource-agents /run/lun7
            for d in blackbox cib cores pengine; do mkdir -m 750 /var/lib/pacemaker/$d; done
            cp {lab.place}/cib.xml /var/lib/pacemaker/cib/cib.xml; chmod 600 /var/lib/pacemaker/cib/cib.xml
            chown -R hacluster:haclient /var/lib/pacemaker /var/log/pacemaker /run/crm
            cp {lab.place}/authkey {lab.place}/corosync.conf /etc/corosync/
        """
        self.run("sh", "-c", script)

    def _programs(self) -> str:
        """Shell commands that put the agents of the test beside the programs: this machine's, or those of a root."""
        place, root = self.lab.place, self.lab.root
        if root is None:
            return f"""
            mount -t overlay -o lowerdir={place}/sbin:/usr/sbin lab /usr/sbin
            mount -t overlay -o lowerdir={place}/ocf:/usr/lib/ocf/resource.d lab /usr/lib/ocf/resource.d
            """
        return f"""
            mount -t tmpfs lab /mnt
            mkdir /mnt/upper /mnt/work /mnt/root
            mount -t overlay -o lowerdir={root},upperdir=/mnt/upper,workdir=/mnt/work lab /mnt/root
            cd /mnt/root
            for d in /proc /sys /dev; do mount --rbind $d .$d; done
            for d in {ROOT} {place}; do mkdir -p .$d; mount --bind $d .$d; done
            mkdir old
            pivot_root . old
            cd /
            umount -l /old
            cp -a {place}/sbin/. /usr/sbin/
            cp -a {place}/ocf/. /usr/lib/ocf/resource.d/
        """

    def sees(self, device: str, *links: str) -> None:
        """This node's own /dev has ``device`` from now on, and these links to it, as udev would make them."""
        self.run("sh", "-c", f"[ -b {device} ] || mknod {device} b {_number(device)}")
        for link in links:
            self.run("ln", "-sfn", device, link)

    def corosync(self) -> None:
        """Start corosync; it goes into the background when it is up."""
        self.run("corosync")

    def pacemaker(self) -> None:
        """Start pacemakerd."""
        self.start("setsid", "pacemakerd")

    def power_off(self) -> None:
        """Everything on it dies at once."""
        if self.space is not None:
            self.space.end()
        self.space = None

    def cut(self, *, up: bool = False) -> None:
        """Pull its network cable, or put it back."""
        switch = str(self.lab.switch.pid)
        run("nsenter", "-t", switch, "-n", "ip", "link", "set", self.host, "up" if up else "down")

    def pids(self, comm: str) -> list[int]:
        """Processes of that name inside, by the numbers that they have outside."""
        assert self.space is not None
        ours = Path(f"/proc/{self.space.pid}/ns/pid").readlink()
        found = []
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if (entry / "ns/pid").readlink() == ours and (entry / "comm").read_text().strip() == comm[:15]:
                    found.append(int(entry.name))
        return found

    def signal(self, comm: str, number: int) -> None:
        """To every process of that name inside."""
        found = self.pids(comm)
        if not found:
            raise LabError(f"{self.name} runs no {comm}")
        for pid in found:
            os.kill(pid, number)

    def ask(self, device: str, *, zone: str = "UTC", **more: object) -> dict[str, object]:
        """What the view on this node says now of a use of ``device``, if the node's time zone is this one."""
        words = [f"{key}={value}" for key, value in more.items()]
        lines = self.run("env", f"TZ={zone}", *self.lab.python(), "once", device, *words).splitlines()
        answer: dict[str, object] = json.loads(lines[-1])
        return answer

    def reasons(self, *devices: str, kind: str = "mount") -> list[str]:
        """Why the view on this node objects to a use of each of these devices now, or does not."""
        asking = ("env", *self.lab.python(), "each", ",".join(devices), f"kind={kind}")
        said = [json.loads(line) for line in self.run(*asking).splitlines()]  # and what was pushed meanwhile
        return next(line["reasons"] for line in said if "reasons" in line)

    def watch(self, device: str) -> Watch:
        """Ask again and again, beside the test."""
        return Watch(self, (*self.lab.python(), "watch", device))


@dataclass
class Watch:
    """What a program on one node says, as it comes: opinions about a device, or of a lease store."""

    node: Node
    command: Sequence[str]
    lines: list[dict[str, object]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._child = self.node.start("env", *self.command, stdout=subprocess.PIPE)
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()
        wait_for(f"a first word of {self.node.name}", lambda: self.said())

    def _read(self) -> None:
        assert self._child.stdout is not None
        for line in self._child.stdout:
            with contextlib.suppress(ValueError):
                self.lines.append(json.loads(line))

    def said(self, since: int = 0) -> list[str]:
        """The sentences without repetition, in order."""
        told: list[str] = []
        for line in self.lines[since:]:
            if "reason" in line and (not told or told[-1] != line["reason"]):
                told.append(str(line["reason"]))
        return told

    def until(self, text: str, limit_s: float = PATIENCE_S) -> float:
        """Wait for a sentence that holds ``text`` from now on; returns after how many seconds it came."""
        began, seen = time.monotonic(), len(self.lines)

        def there() -> bool:
            return any(text in str(line.get("reason", "")) for line in self.lines[seen:])

        try:
            wait_for(f"{text!r} on {self.node.name}", there, limit_s)
        except LabError as error:
            raise LabError(f"{error}; said: {self.said(max(0, seen - 1))}") from None
        return time.monotonic() - began

    def close(self) -> None:
        self._child.kill()
        self._child.wait()
