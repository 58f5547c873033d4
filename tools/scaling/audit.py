# SPDX-License-Identifier: GPL-2.0-or-later
"""What the audit log's commands cost, by the number of records in it.

``AUDIT_RECORDS=1000000`` in the environment adds a log of that length. It takes 1.2 GB in the directory for temporary
files, and several minutes.
"""

from __future__ import annotations

import contextlib
import os
import re
import tempfile
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from pathlib import Path
from typing import Final

from enforcer.audit.read.following import follow
from enforcer.audit.read.log_reader import LogReader
from enforcer.audit.read.reader import ALL
from enforcer.audit.record import Origin, build, event_id, stamp
from enforcer.cli.main import main
from enforcer.model.disks.resource import Device, DevNum, ResourceId, UseKind
from enforcer.model.intent import Caller, Effect, Intent, Source, Verdict
from enforcer.util.escape import to_json
from tools.scaling.curve import Curve, measured

SIZES: Final = (1_000, 10_000, 100_000)
ORIGIN: Final = Origin("node-2", "1a2b3c4d-aaaa-4bbb-8ccc-123456789abc")
EVERY_S: Final = 10  # from record to record
COMMANDS: Final = {
    "enforcer audit -n 20": "audit -n 20",
    "enforcer audit --since 10m": "audit --since 10m",
    "enforcer explain last": "explain last",
    "enforcer explain, the oldest event": "explain E-1a2b3c-1",
    "enforcer audit --rule, one record fits": "audit --rule rare",
    "enforcer audit --verify": "audit --verify",
    "enforcer audit --json": "audit --json",
}


def curves() -> Iterator[Curve]:
    """One curve for each command."""
    most = int(os.environ.get("AUDIT_RECORDS", "0"))
    sizes = (*SIZES, most) if most > SIZES[-1] else SIZES
    with tempfile.TemporaryDirectory(prefix="audit-") as directory:
        logs = {size: Path(directory) / str(size) / "audit.jsonl" for size in sizes}
        for size, path in logs.items():
            write(path, size)
        for what, command in COMMANDS.items():
            yield measured(what, "records", sizes, _prepare(logs, command))
        some = sizes[:2]  # nobody looks at a table of a hundred thousand rows
        yield measured("enforcer audit", "records", some, _prepare(logs, "audit"))
        yield measured("enforcer audit --follow, its start", "records", sizes, lambda size: lambda: _begin(logs[size]))


def write(path: Path, count: int) -> None:
    """A log as the daemon writes it, up to now. Only what differs from line to line is made for each."""
    now = datetime.now(UTC)
    line = _template()
    prev, latest, size = "", "", 0
    path.parent.mkdir()
    with path.open("wb") as file:
        for number in range(1, count + 1):
            at = stamp(now - timedelta(seconds=EVERY_S * (count - number)))
            rule = "rare" if number == count // 2 else "san"
            text = line % (number, event_id(ORIGIN.boot_id, number), at, rule, prev, size, latest)
            made = text.encode("ascii")
            file.write(made + b"\n")
            prev, latest, size = sha256(made).hexdigest(), at, size + len(made) + 1


def _template() -> str:
    lun = ResourceId("wwn-0x5000c500a1b2c3d4", ("p1",))
    device = Device(DevNum(8, 17), "sdb1", (lun,), (str(lun), "vg:data"), attached_by="iscsi")
    caller = Caller(4711, 4711, 0, "mount", "/usr/bin/mount", "ab" * 20, "/system.slice/ssh.service", "ssh.service")
    wanted = Intent(1, UseKind.MOUNT, caller, "ext4", "/dev/sdb1", "/srv/db", False, device.dev, device)
    refused = Verdict(Effect.REFUSE, 16, Source.STORE, "sdb1 is in use on node-1", "san", "", 7, "etcd")
    record = build(ORIGIN, wanted, refused) | {"before": {"bytes": 0, "latest": ""}}
    text = to_json(record).replace("%", "%%")
    for key, value in (
        ("seq", "%d"),
        ("id", '"%s"'),
        ("time", '"%s"'),
        ("rule", '"%s"'),
        ("prev", '"%s"'),
        ("bytes", "%d"),
        ("latest", '"%s"'),
    ):
        text = re.sub(rf'"{key}":("[^"]*"|\d+)', f'"{key}":{value}', text, count=1)
    return text


def _prepare(logs: dict[int, Path], command: str) -> Callable[[int], Callable[[], object]]:
    def work(size: int) -> None:
        with open(os.devnull, "w") as nowhere, contextlib.redirect_stdout(nowhere):
            if main([*command.split(), "--file", str(logs[size])]):
                raise RuntimeError(f"{command} failed")

    return lambda size: lambda: work(size)


def _begin(path: Path) -> None:
    for record in follow(LogReader(), path, ALL, 10):
        if record is None:
            return
