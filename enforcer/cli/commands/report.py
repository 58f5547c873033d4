# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``report``: write one text file for a bug report, without passwords or keys.

Each part comes from a program of its own with a time limit, so a part that fails or hangs costs only itself.
"""

from __future__ import annotations

import contextlib
import os
import platform
import re
import sys
import time
import tomllib
from argparse import Namespace
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from subprocess import TimeoutExpired

from enforcer import __version__, settings
from enforcer.cli.redaction import Redactor
from enforcer.cli.report_parts import publishable
from enforcer.frontend.output import Output
from enforcer.linux.processes.run import run_without_kill
from enforcer.util.errors import EnforcerError, Exit
from enforcer.util.escape import for_terminal
from enforcer.util.redact import LEFT_OUT

RECORDS = 200
PART_TIMEOUT_S = 120.0
MAX_PART_BYTES = 4 << 20  # of one part
_UNITS = "--unit=enforcer*.service"  # without the scopes of steps
_LIST = re.compile(r"""^[ \t]*\w+ *= *\[(?:"(?:[^"\\\n]|\\.)*"|'[^'\n]*'|#.*|[\s,])*+\]""", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class ReportPart:
    """The output of one command. ``exit`` is None if it did not run to its end."""

    name: str
    exit: int | None
    text: str


def run(options: Namespace, output: Output) -> int:
    """Write the report, and print its path and the commands that failed."""
    file = options.output or Path(time.strftime(f"enforcer-report-{os.uname().nodename}-%Y%m%d-%H%M%S.txt"))
    try:
        # "with" follows, so that only the open is answered by this error
        stream = open(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8")  # noqa: SIM115
    except FileExistsError:
        raise EnforcerError(f"{file} exists", hint="name a new file with --output") from None
    try:
        with stream:
            parts = _collect(options, output)
            stream.write(_format_report(parts))
    except BaseException:
        file.unlink()
        raise
    if options.json:
        summary = [{"name": part.name, "exit": part.exit} for part in parts]
        output.json({"schema": 1, "file": str(file), "parts": summary})
        return Exit.OK
    if failed := [part.name for part in parts if part.exit != 0]:
        root = "; run it as root for all parts" if os.geteuid() else ""
        output.line(f"the report says why these failed: {', '.join(failed)}{root}")
    output.line(f"wrote {for_terminal(str(file), 4096)}")
    output.line("Passwords and keys are left out, but names and addresses are not. Read it before you send it.")
    return Exit.OK


def _collect(options: Namespace, output: Output) -> list[ReportPart]:
    config = Path(options.config or settings.DEFAULT_PATH).absolute()
    documents = _read_toml(config)
    try:
        paths = settings.load(options.config, fencing=False).paths
    except EnforcerError:  # the part "settings" reports it
        paths = settings.PathSettings()
    policies = [each for place in paths.policy_dirs for file in _policy_files(Path(place)) for each in _read_toml(file)]
    redaction = Redactor([*documents, *policies], map(_password, documents))
    ours = [sys.executable, "-P", "-m", "enforcer.cli.main", "--socket", str(Path(options.socket).absolute())]
    named = ["--config", str(config)] if options.config else []
    dirs = [word for place in paths.policy_dirs if os.access(place, os.F_OK) for word in ("--dir", place)]
    commands = {  # the self-test is last, because it writes records of its own
        "doctor": [*ours, "doctor", *named],
        "status": [*ours, "status", "--verbose", "--counters"],
        "settings": [*ours, "config", "check", "--json", *named],
        "policy": [*ours, "policy", "show", *dirs],
        "records": [*ours, "audit", "--json", "-n", str(RECORDS), "--file", f"{paths.log_dir}/audit.jsonl"],
        "journal": ["journalctl", "--boot", "--no-pager", "--output=short-iso", f"--lines={RECORDS}", _UNITS],
        "selftest": [*ours, "selftest"],
    }
    parts = [ReportPart("versions", 0, "\n".join(_versions()))]
    for name, command in commands.items():
        if not options.json:
            output.line(f"collecting: {name}", flush=True)
        parts.append(ReportPart(name, *_run_command(command)))
    return [ReportPart(part.name, part.exit, redaction.redact(publishable(part.name, part.text))) for part in parts]


def _run_command(command: list[str]) -> tuple[int | None, str]:
    """Run a command. It is never killed, because the self-test must clean up."""
    # No line is folded, because half a secret would not be found.
    env = {**os.environ, "COLUMNS": "10000", "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
    try:
        code, output = run_without_kill(command, PART_TIMEOUT_S, env=env, keep=MAX_PART_BYTES)
    except TimeoutExpired:
        return None, f"it has not ended within {PART_TIMEOUT_S:g} s, and may still run"
    except OSError as error:
        return None, f"{command[0]}: {error.strerror}"
    if len(output) == MAX_PART_BYTES:
        output = output.rpartition(b"\n")[0] + b"\n(cut here)"
    return code, output.decode(errors="surrogateescape")


def _versions() -> Iterator[str]:
    yield f"enforcer {__version__}"
    yield f"Python {platform.python_version()} ({sys.executable})"
    yield " ".join(os.uname())
    with contextlib.suppress(OSError):
        yield platform.freedesktop_os_release()["PRETTY_NAME"]
    with contextlib.suppress(OSError):
        yield f"security modules: {Path('/sys/kernel/security/lsm').read_text()}"


def _format_report(parts: list[ReportPart]) -> str:
    lines = [f"Report of mount-enforcer, {time.strftime('%Y-%m-%d %H:%M:%S %z')}. {LEFT_OUT} may have been a secret."]
    for part in parts:
        ending = "" if part.exit == 0 else " (no result)" if part.exit is None else f" (exit status {part.exit})"
        lines += ["", f"== {part.name}{ending}"]
        lines += [for_terminal(line.rstrip(), MAX_PART_BYTES) for line in part.text.rstrip().split("\n")]
    return "\n".join(lines) + "\n"


def _policy_files(place: Path) -> list[Path]:
    try:
        return sorted(place.glob("*.toml"))
    except OSError:
        return []


def _read_toml(file: Path) -> list[dict[str, object]]:
    """Read a file only for its secrets. Each line and each list of a broken file is a document of its own."""
    text, found = _read(file), []
    with contextlib.suppress(ValueError, RecursionError):
        return [tomllib.loads(text)]
    for line in (*text.splitlines(), *_LIST.findall(text)):
        with contextlib.suppress(ValueError, RecursionError):
            found.append(tomllib.loads(line))
    return found


def _password(document: dict[str, object]) -> str:
    store = document.get("store", document)
    return _read(Path(str(store.get("password_file", "")))).strip() if isinstance(store, dict) else ""


def _read(file: Path) -> str:
    """Return the text of a regular file, or "".

    The parts "settings" and "doctor" report what is wrong with it.
    """
    try:
        return file.read_text("utf-8-sig", "surrogateescape") if file.is_file() else ""
    except OSError:
        return ""
