# SPDX-License-Identifier: GPL-2.0-or-later
"""``python -m tools.scaling.views [RECORDS]``: time and memory of each view of a long log, as a whole process.

The log is the recorded day of the tests, again and again, on a hundred sets of LUNs, with new times, tokens and
processes. Beside each view stands how long Python's own ``json`` takes to parse the same lines.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from itertools import count, islice
from pathlib import Path
from typing import Any

from enforcer.audit.history.scan import format_seconds, to_seconds
from enforcer.util.escape import to_json

DAY = Path(__file__).resolve().parents[2] / "tests/unit/day"  # it never changes, so the figures can be compared
RECORDS = 1_000_000
SETS = 100
ROUND_S = 300
COMMANDS = ("audit -n 20", "audit summary", "audit timeline", "audit ready mail", "audit --html -", "policy replay")
PARSE = "import json, sys\nfor line in open(sys.argv[1]): json.loads(line)"


def lines() -> Iterator[str]:
    """Without end. Starts, fencings and the like are left out: they are rare."""
    day = [json.loads(line) for log in sorted(DAY.glob("*.jsonl")) for line in log.read_text().splitlines()]
    day = sorted((x for x in day if x.get("effect") or x["kind"] == "lease-gone"), key=lambda x: x["time"])
    numbers = {record["node"]: count(1) for record in day}  # a gap in them would leave no view an answer
    for turn in count():
        for record in day:
            made = _later(record, turn) | {"seq": next(numbers[record["node"]])}
            yield to_json(made).replace("wwn-0x50", f"wwn-0x{turn % SETS:02}") + "\n"


def _later(record: dict[str, Any], turn: int) -> dict[str, Any]:
    found = dict(record)
    for key in record.keys() & {"time", "since", "until", "token", "pid", "total", "holder", "caller", "latency_us"}:
        if isinstance(value := record[key], dict):
            found[key] = _later(value, turn)
        elif value:
            found[key] = (
                value + 97 * turn if isinstance(value, int) else format_seconds(to_seconds(value) + turn * ROUND_S)
            )
    return found


def cost(*words: str) -> tuple[float, float]:
    """Seconds of CPU time, and the most megabytes. Raises CalledProcessError."""
    child = subprocess.Popen([sys.executable, *words], stdout=subprocess.DEVNULL)
    _, child.returncode, used = os.wait4(child.pid, 0)
    if child.returncode:
        raise subprocess.CalledProcessError(child.returncode, words)
    return used.ru_utime + used.ru_stime, used.ru_maxrss * 1024 / 1e6


def measure(log: Path) -> None:
    """Print a line for each view."""
    bare_s, _ = cost("-c", PARSE, str(log))
    print(f"{'json.loads of each line':<28}{bare_s:6.1f} s")
    for command in COMMANDS:
        policy = [str(DAY)] if command == "policy replay" else []
        took_s, megabytes = cost("-m", "enforcer.cli.main", *command.split(), *policy, "--file", str(log))
        print(f"enforcer {command:<19}{took_s:6.1f} s  x {took_s / bare_s:.2f}  {megabytes:4.0f} MB", flush=True)


def main(records: int = RECORDS) -> None:
    """It takes a kilobyte for each record in the directory for temporary files."""
    with tempfile.TemporaryDirectory(prefix="audit-") as place:
        log = Path(place) / "audit.jsonl"
        with log.open("w") as file:
            file.writelines(islice(lines(), records))
        print(f"\nviews of {records:,} records, {log.stat().st_size / 1e6:.0f} MB", flush=True)
        measure(log)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
