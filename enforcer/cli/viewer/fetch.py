# SPDX-License-Identifier: GPL-2.0-or-later
"""Fetch the logs of the other nodes with ssh. The local daemon lists the nodes.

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

from enforcer.audit.read.unread import AS_JSON_VARIABLE
from enforcer.frontend.control_client import ControlClient
from enforcer.util.errors import EnforcerError, Exit
from enforcer.util.escape import for_terminal, from_bytes
from enforcer.util.json_fields import mappings, text

SSH = "ssh -o BatchMode=yes -o ConnectTimeout=10 -o ServerAliveInterval=10 -C"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")
_CLOCK = re.compile(rb"clock (\d+\.\d+)\n")
_MAX_PARALLEL = 16


@dataclass(frozen=True, slots=True)
class FetchedLog:
    """The copy of one node's log, or why there is none."""

    node: str
    path: Path
    ahead_s: float = 0.0  # its clock, of this node's
    error: str = ""
    unread: tuple[str, ...] = ()  # what that node could not read


def fetch(client: ControlClient, since: datetime | None, place: Path) -> list[FetchedLog]:
    """Fetch the logs into the directory ``place``. Raises EnforcerError if the nodes are not known."""
    answer = client.ask("who")
    if store_error := text(answer, "trouble"):
        raise EnforcerError(f"cannot list the nodes: {store_error}", hint="copy their logs, and name each with --file")
    nodes = sorted({text(node, "node") for node in mappings(answer, "nodes")} - {text(answer, "node")})
    begin = since.isoformat() if since else "1970-01-02"
    path = "$PATH:/usr/sbin:/opt/mount-enforcer-chart/current/sbin"
    command = f"date '+clock %s.%N'; PATH={path} {AS_JSON_VARIABLE}=1 exec enforcer audit --json --since {begin}"
    with ThreadPoolExecutor(_MAX_PARALLEL) as pool:
        return list(pool.map(lambda at: _fetch_one(nodes[at], command, place / str(at)), range(len(nodes))))


def _fetch_one(node: str, command: str, path: Path) -> FetchedLog:
    if not _NAME.fullmatch(node):
        return FetchedLog(node, path, error="that is not a host name")
    try:
        words = [*shlex.split(os.environ.get("ENFORCER_SSH") or SSH), node, command]
        with path.open("wb") as copy, tempfile.TemporaryFile() as errors:
            with subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors) as ssh:
                assert ssh.stdout is not None
                clock = next(filter(None, map(_CLOCK.fullmatch, ssh.stdout)), None)  # a profile may print before it
                ahead_s = float(clock[1]) - time.time() if clock else 0.0
                copy.writelines(ssh.stdout)
            errors.seek(0)
            lines = errors.read(65536).splitlines()
    except (OSError, ValueError) as error:
        return FetchedLog(node, path, error=str(error))
    remarks = "\n".join(map(from_bytes, lines))
    unread = _unread(lines)
    message = " ".join(remarks[:4096].split()) or f"exit code {ssh.returncode}"
    ended = not ssh.returncode or (unread and 0 < ssh.returncode <= max(Exit))
    return FetchedLog(node, path, ahead_s, "" if ended and clock else message, unread)


def _unread(lines: list[bytes]) -> tuple[str, ...]:
    """Find the line with which the other node ends if it has finished. ssh may write after it."""
    for line in reversed(lines):
        with suppress(ValueError, RecursionError):
            if isinstance(answer := json.loads(line), dict) and isinstance(answer.get("unread"), list):
                return tuple(for_terminal(str(what), 2048) for what in answer["unread"])
    return ()
