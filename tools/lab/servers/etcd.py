# SPDX-License-Identifier: GPL-2.0-or-later
"""An etcd on the host's loopback for the guests' leases; its ports are its own, its data the lab's.

A real server, because a store's answers under failure are what is tested: it can be stopped, killed, frozen
and started again on the same data and ports. ``size`` > 1 makes a cluster that can lose its leader or its quorum.
What it holds is read through the JSON gateway by a few lines of its own here, which share nothing with the product.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import http.client
import json
import os
import shutil
import signal
import subprocess
import time
import urllib.request
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tools.lab import pace, process
from tools.lab.servers.ports import free_ports

_LEASES = "/enforcer/lab/res/"


class EtcdError(Exception):
    """etcd does not answer, or there is none."""


def program() -> str:
    """The etcd to start: that of ``LAB_ETCD``, a path, or this machine's own. Raises EtcdError if it is not there."""
    wanted = os.environ.get("LAB_ETCD") or "etcd"
    found = shutil.which(wanted)
    if found is None:
        remedy = "apt install etcd-server" if wanted == "etcd" else "correct the variable LAB_ETCD"
        raise EtcdError(f"{wanted} is no program: {remedy}")
    return str(Path(found).absolute())


@dataclass(slots=True)
class Member:
    """One etcd process."""

    name: str
    client_port: int
    process: subprocess.Popen[bytes] | None = None
    tls_port: int = 0  # a second port for clients, after ``EtcdServer.offer_tls``

    @property
    def url(self) -> str:
        """As the host reaches it."""
        return f"http://127.0.0.1:{self.client_port}"

    @property
    def peer_url(self) -> str:
        """A unix socket in the directory in which the member runs: so a copy of a cluster's data runs anywhere."""
        return f"unix://{self.name}:0"


@dataclass(frozen=True, slots=True)
class Record:
    """One key as etcd holds it; ``lease`` is the id of the TTL lease that it hangs on, 0 for none."""

    value: Any  # JSON, read
    create_revision: int
    mod_revision: int
    lease: int


@dataclass(slots=True)
class EtcdServer:
    """One member, or several. An election takes one to two times ``election_ms``, ten heartbeats."""

    workdir: Path
    size: int = 1
    election_ms: int = 1000  # etcd's default
    members: list[Member] = field(default_factory=list)
    options: tuple[str, ...] = ()  # more arguments for each member
    sync_ms: int = 0  # each sync takes so much longer; with 0, etcd does not sync if it can do without

    def __post_init__(self) -> None:
        for number, port in enumerate(free_ports(self.size), 1):
            self.members.append(Member(f"etcd{number}", port))

    @property
    def url(self) -> str:
        return self.members[0].url

    def offer_tls(self, cert: Path, key: Path) -> list[int]:
        """Give each member a second port, which speaks TLS, and return these ports. Call it before ``start``."""
        self.options += (f"--cert-file={cert}", f"--key-file={key}")
        for member, port in zip(self.members, free_ports(self.size), strict=True):
            member.tls_port = port
        return [member.tls_port for member in self.members]

    def start(self, *, wait_s: float = 20.0) -> None:
        """Start what does not run, and wait for a leader."""
        for member in self.members:
            if member.process is None or member.process.poll() is not None:
                self._start(member)
        limit = pace.Limit(wait_s)
        for member in self.members:
            while not self._healthy(member):
                if limit.over() or (member.process is not None and member.process.poll() is not None):
                    raise EtcdError(f"{member.name} does not answer: {process.tail(self._log(member))}")
                time.sleep(0.05)

    def _log(self, member: Member) -> Path:
        return self.workdir / f"{member.name}.log"

    def _start(self, member: Member, *more: str) -> None:
        """Start the process of one member."""
        secure = f",https://127.0.0.1:{member.tls_port}" if member.tls_port else ""
        command = [
            program(),
            f"--name={member.name}",
            f"--data-dir={self.workdir / member.name}",
            f"--listen-client-urls={member.url}{secure}",
            f"--advertise-client-urls={member.url}",
            f"--listen-peer-urls={member.peer_url}",
            f"--initial-advertise-peer-urls={member.peer_url}",
            "--initial-cluster=" + ",".join(f"{other.name}={other.peer_url}" for other in self.members),
            f"--heartbeat-interval={self.election_ms // 10}",
            f"--election-timeout={self.election_ms}",
            "--logger=zap",
            "--log-level=warn",
            *self.options,
            *more,
        ]
        if self.sync_ms:  # with -D, the process that is started stays etcd
            slower = f"inject=fdatasync,fsync:delay_exit={self.sync_ms * 1000}"
            command[:0] = ["strace", "-Dfqq", "--seccomp-bpf", "-o/dev/null", "-etrace=fdatasync,fsync", "-e", slower]
        elif _knows(program(), "--unsafe-no-fsync"):
            command.append("--unsafe-no-fsync")
        member.process = process.start(command, self._log(member), self.workdir)

    @staticmethod
    def _healthy(member: Member) -> bool:
        try:
            with urllib.request.urlopen(member.url + "/health", timeout=1) as answer:
                return b'"true"' in answer.read()
        except OSError:
            return False

    def leader(self, *, wait_s: float = 20.0) -> int:
        """Which member leads, by what a member says that answers. Raises EtcdError if none is elected in time."""
        limit = pace.Limit(wait_s)
        while not limit.over():
            for index, member in enumerate(self.members):
                try:
                    said = _post(member, "/maintenance/status", {})
                except OSError:
                    continue
                if said.get("leader", "0") != "0" and said["leader"] == said["header"]["member_id"]:
                    return index
            time.sleep(0.05)
        raise EtcdError(f"no member of {self.size} leads after {wait_s:.0f} s")

    def lead(self, member: int) -> None:
        """Hand the leadership to a member (MoveLeader, rpc.proto). Raises EtcdError, OSError."""
        limit = pace.Limit(20)
        while (leader := self.leader()) != member:
            if limit.over():
                raise EtcdError(f"{self.members[member].name} does not become the leader")
            target = _post(self.members[member], "/maintenance/status", {})["header"]["member_id"]
            _post(self.members[leader], "/maintenance/transfer-leadership", {"targetID": target})

    def replace(self, index: int, new: Member) -> None:
        """Remove a member other than the first, and add a new one in its place. Raises TooLate, EtcdError, OSError."""
        old = _post(self.members[index], "/maintenance/status", {})["header"]["member_id"]

        def is_done(change: str, body: Mapping[str, object]) -> bool:
            with contextlib.suppress(OSError):  # etcd takes a change only if its members have been connected for 5 s
                return bool(_post(self.members[0], f"/cluster/member/{change}", body))
            return False

        self.lead(0)
        pace.until(60, lambda: is_done("remove", {"ID": old}), "etcd removes no member", every_s=1)
        self.kill(index)
        pace.until(60, lambda: is_done("add", {"peerURLs": [new.peer_url]}), "etcd adds no member", every_s=1)
        self.members[index] = new
        self._start(new, "--initial-cluster-state=existing")
        self.start()

    def records(self, prefix: str, *, wait_s: float = 20.0) -> dict[str, Record]:
        """All keys below a prefix, by a linearizable read through any member. Raises EtcdError."""
        ask = {"key": _b64(prefix), "range_end": _b64(prefix[:-1] + chr(ord(prefix[-1]) + 1))}
        limit, trouble = pace.Limit(wait_s), OSError("not tried")
        while not limit.over():
            for member in self.members:
                try:
                    found = _post(member, "/kv/range", ask).get("kvs", [])
                except OSError as error:
                    trouble = error
                    continue
                return {
                    base64.b64decode(kv["key"]).decode(): Record(
                        json.loads(base64.b64decode(kv["value"])),
                        int(kv["create_revision"]),
                        int(kv["mod_revision"]),
                        int(kv.get("lease", 0)),
                    )
                    for kv in found
                }
        raise EtcdError(f"no member answers a read: {trouble}")

    def leases(self) -> dict[str, Record]:
        """The leases of the lab's cluster. Wishes stand among them, but come and go whenever a release is slow."""
        found = self.records(_LEASES)
        return {key: record for key, record in found.items() if not key.startswith(f"{_LEASES}wishes/")}

    def lease_age_s(self, lease: int) -> int | None:
        """Tell how long ago a lease was renewed, rounded up; None if it has ended. Raises OSError."""
        said = _post(self.members[0], "/lease/timetolive", {"ID": str(lease)})
        left_s = int(said.get("TTL", 0))
        return int(said["grantedTTL"]) - left_s if left_s > 0 else None

    def end_session(self, node: str) -> None:
        """End the session of a dead node of the lab's cluster now, as its TTL would. Raises EtcdError."""
        key = f"/enforcer/lab/node/{node}"
        if session := self.records(key).get(key):
            with contextlib.suppress(OSError):  # it has just run out, or will do so
                _post(self.members[0], "/lease/revoke", {"ID": str(session.lease)})

    def put(self, key: str, value: str) -> None:
        """Write one key. Raises OSError."""
        _post(self.members[0], "/kv/put", {"key": _b64(key), "value": _b64(value)})

    def compact(self) -> None:
        """Forget all revisions up to a new one. Raises OSError."""
        written = _post(self.members[0], "/kv/put", {"key": _b64("/compacted"), "value": ""})
        _post(self.members[0], "/kv/compaction", {"revision": written["header"]["revision"]})

    def _signal(self, number: signal.Signals, member: int | None) -> None:
        for index, one in enumerate(self.members):
            if member in (None, index) and one.process is not None and one.process.poll() is None:
                one.process.send_signal(number)

    def pause(self, member: int | None = None) -> None:
        """Freeze all members, or one: connections stay open and nothing answers, from the return of this on."""
        self._signal(signal.SIGSTOP, member)
        for index, one in enumerate(self.members):
            if member in (None, index) and one.process is not None and one.process.poll() is None:
                _wait_stopped(one.process.pid)

    def resume(self, member: int | None = None) -> None:
        self._signal(signal.SIGCONT, member)

    def kill(self, member: int | None = None) -> None:
        """End all members, or one, without a goodbye. ``start`` brings them back with their data."""
        self._signal(signal.SIGKILL, member)
        for index, one in enumerate(self.members):
            if member in (None, index) and one.process is not None:
                one.process.wait()

    def stop(self) -> None:
        self.resume()
        for one in self.members:
            if one.process is not None:
                process.stop(one.process)
                one.process = None


def _wait_stopped(pid: int) -> None:
    """Until every thread of a process has stopped: the signal's return does not mean that it has arrived."""
    for task in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError):  # a thread that ended before it could stop
            while b") T " not in (task / "stat").read_bytes():
                time.sleep(0.001)


def _b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _post(member: Member, path: str, body: Mapping[str, object]) -> dict[str, Any]:
    """One request to a member's gateway. Raises OSError."""
    request = urllib.request.Request(member.url + "/v3" + path, json.dumps(body).encode())
    try:
        with urllib.request.urlopen(request, timeout=1) as answer:
            said: dict[str, Any] = json.load(answer)
    except (http.client.HTTPException, ValueError) as error:  # it ended in mid-answer
        raise OSError(f"{member.name}: {error}") from error
    return said


@functools.cache
def _knows(etcd: str, option: str) -> bool:
    done = subprocess.run([etcd, "--help"], capture_output=True, text=True)
    return option in done.stdout + done.stderr
