# SPDX-License-Identifier: GPL-2.0-or-later
"""Fetches the logs of the other nodes with ssh. The daemon here says which nodes there are.

They do not go through the lease store: a store that is full or busy with logs would refuse every mount.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from enforcer.audit.read.unread import FOR_A_PEER
from enforcer.frontend.control_client import Client
from enforcer.util.errors import EnforcerError, Exit
from enforcer.util.escape import for_terminal, from_bytes
from enforcer.util.json_fields import mappings, text

SSH = "ssh -o BatchMode=yes -o ConnectTimeout=10 -o ServerAliveInterval=10 -C"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")
_CLOCK = re.compile(rb"clock (\d+\.\d+)\n")
_AT_ONCE = 16


@dataclass(frozen=True, slots=True)
class Fetched:
    """The copy of one node's log, or why there is none."""

    node: str
    path: Path
    ahead_s: float = 0.0  # its clock, of this node's
    trouble: str = ""
    unread: tuple[str, ...] = ()  # what that node could not read


def fetch(client: Client, since: datetime | None, place: Path) -> list[Fetched]:
    """Into the directory ``place``. Raises EnforcerError if the nodes are not known."""
    told = client.ask("who")
    if trouble := text(told, "trouble"):
        raise EnforcerError(f"cannot list the nodes: {trouble}", hint="copy their logs, and name each with --file")
    nodes = sorted({text(node, "node") for node in mappings(told, "nodes")} - {text(told, "node")})
    begin = since.isoformat() if since else "1970-01-02"
    path = "$PATH:/usr/sbin:/opt/mount-enforcer-chart/current/sbin"
    command = f"date '+clock %s.%N'; PATH={path} {FOR_A_PEER}=1 exec enforcer audit --json --since {begin}"
    with ThreadPoolExecutor(_AT_ONCE) as pool:
        return list(pool.map(lambda at: _one(nodes[at], command, place / str(at)), range(len(nodes))))


def _one(node: str, command: str, path: Path) -> Fetched:
    if not _NAME.fullmatch(node):
        return Fetched(node, path, trouble="that is not a host name")
    try:
        words = [*shlex.split(os.environ.get("ENFORCER_SSH") or SSH), node, command]
        with path.open("wb") as copy, tempfile.TemporaryFile() as wrong:
            with subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=wrong) as ssh:
                assert ssh.stdout is not None
                clock = next(filter(None, map(_CLOCK.fullmatch, ssh.stdout)), None)  # a profile may print before it
                ahead_s = float(clock[1]) - time.time() if clock else 0.0
                copy.writelines(ssh.stdout)
            wrong.seek(0)
            lines = wrong.read(65536).splitlines()
    except (OSError, ValueError) as error:
        return Fetched(node, path, trouble=str(error))
    remarks = "\n".join(map(from_bytes, lines))
    unread, finished = _unread(lines) or _unread_by_old_version(remarks)
    said = " ".join(remarks[:4096].split()) or f"exit code {ssh.returncode}"
    ended = not ssh.returncode or (unread and 0 < ssh.returncode <= max(Exit) and finished)
    return Fetched(node, path, ahead_s, "" if ended and clock else said, unread)


def _unread(lines: list[bytes]) -> tuple[tuple[str, ...], bool] | None:
    """Find the line with which the other node ends if it has finished. ssh may write after it."""
    for line in reversed(lines):
        with suppress(ValueError, RecursionError):
            if isinstance(told := json.loads(line), dict) and isinstance(told.get("unread"), list):
                return tuple(for_terminal(str(what), 2048) for what in told["unread"]), True
    return None


def _unread_by_old_version(remarks: str) -> tuple[tuple[str, ...], bool]:
    """Versions before 0.4.0 write only sentences. One that has failed ends with a hint."""
    return tuple(re.findall("(?m)^enforcer: Not read: (.*)", remarks)), "hint: " not in remarks
