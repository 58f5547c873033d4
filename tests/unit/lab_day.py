# SPDX-License-Identifier: GPL-2.0-or-later
"""A recorded day (tools/lab/day.py tells what happened), and commands that read it.

It stays as it is, while docs/day is recorded anew for the pictures.
"""

from __future__ import annotations

import contextlib
import io
import json
from pathlib import Path
from typing import Any, NamedTuple

import jsonschema

from enforcer.audit.history.scan import format_seconds, to_seconds
from enforcer.cli.main import main

ROOT = Path(__file__).resolve().parents[2]
DAY = ROOT / "tests/unit/day"
ONE, TWO = DAY / "node-1.jsonl", DAY / "node-2.jsonl"
BOTH = ("--file", ONE, "--file", TWO)
RELEASED = ROOT / "tests/compat/samples"
DB, WEB, FORGOTTEN = "wwn-0x5000c50015ea71ac", "wwn-0x5000c50015ea71ad", "wwn-0x5000d2000000000a"
REPLIES = json.loads((DAY / "replies.json").read_text())
SCHEMAS = json.loads((ROOT / "docs/monitoring/output.schema.json").read_text())["$defs"]
HOSTILE = (
    "=\"'></td></svg></style><img src=x onerror=alert(1) id=evil><script>evil()</script>\x1b[2J\n\u202e\ud800[b]漢"
)
_WORDS = ("kind", "effect", "source", "time", "since", "until", "verdict")  # without them no view would show the rest


class Said(NamedTuple):
    code: int
    out: str
    err: str


def enforcer(*words: object) -> Said:
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        try:
            code = main([str(word) for word in words])
        except SystemExit as end:
            code = end.code
    return Said(code, out.getvalue(), err.getvalue())


def fits(value: object, *words: object) -> None:
    """Raises unless the schema of this command allows it."""
    name = "-".join(map(str, words[:2]))
    jsonschema.Draft202012Validator({"$defs": SCHEMAS, **(SCHEMAS.get(name) or SCHEMAS[words[0]])}).validate(value)


def answer(*words: object, socket: object = "/nonexistent") -> Any:
    """What ``--json`` prints; it fits the published schema."""
    said = enforcer("--socket", socket, *words, "--json")
    assert said.out, said
    fits(found := json.loads(said.out), *words)
    return found


def records(*logs: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for log in logs or (ONE, TWO) for line in log.read_text().splitlines()]


def log_of(some: list[dict[str, Any]], file: Path) -> Path:
    file.write_text("".join(json.dumps(each) + "\n" for each in some))
    return file


def later(time: str, by_s: float) -> str:
    return format_seconds(to_seconds(time) + by_s)


def hostile(value: Any, kept: tuple[str, ...] = _WORDS) -> Any:
    """With hostile text in every string."""
    if isinstance(value, dict):
        return {key: item if key in kept else hostile(item, kept) for key, item in value.items()}
    if isinstance(value, list):
        return [hostile(item, kept) for item in value]
    return HOSTILE + value if isinstance(value, str) else value


def hostile_day(file: Path) -> Path:
    stages = {**records()[-1], "latency_us": {HOSTILE: 1, "total": 2}}
    return log_of([*hostile(records()), *hostile(records(), ()), stages], file)
