# SPDX-License-Identifier: GPL-2.0-or-later
"""Measures the commands that list a long audit log beside jq, and counts the instructions of the short ones.

python -m tools.scaling.commands [MEGABYTES [OTHER_TREE]]

Each command is a whole process. OTHER_TREE has another version of the package ``enforcer``, which is measured too.
It needs jq, and valgrind for the instructions.
"""

from __future__ import annotations

import gzip
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from pathlib import Path
from typing import Final

from enforcer.audit.record import event_id, stamp
from enforcer.util.escape import to_json
from tools.scaling import views

HERE: Final = Path(__file__).resolve().parents[2]
FILES: Final = 8
RUNS: Final = 2
_WHAT: Final = '"\\(.kind) \\(.fstype) \\(.source_path)"'
_CALLER: Final = '"\\(.caller.comm)[\\(.caller.pid)] \\(.caller.unit)"'
_LUN: Final = '(.device.resources // [] | join(" "))'
_TEXTS: Final = f".node, .id, .effect, {_WHAT}, .reason, {_CALLER}, .rule, {_LUN}, .target"
_OTHERS: Final = ".latency_us.total, .kind, .source_path, .fstype, .holder.node, .caller.unit, .caller.uid, .token"
#: jq gets the same columns, but builds no sentences, escapes nothing, and looks for no damage.
LISTINGS: Final = {
    "audit --json": ("-c", "."),
    "audit --csv": ("-r", f"[.time, {_TEXTS}, {_OTHERS}, .errno.name, .source] | @csv"),
    "audit -g nowhere": ("-c", f'select([{_TEXTS}] | join("\\n") | test("nowhere"; "i"))'),
}
SHORT: Final = ("explain last", "audit -n 20")


def write_log(place: Path, megabytes: float) -> list[Path]:
    """Write one node's log up to now, in the files that logrotate leaves. Returns them, oldest first."""
    files = [place / f"audit.jsonl.{age}{'.gz' * (age > 1)}" for age in range(FILES - 1, 0, -1)]
    files.append(place / "audit.jsonl")
    source = (record for record in map(json.loads, views.lines()) if record["node"] == "node-2")
    at = datetime.now(UTC) - timedelta(seconds=megabytes * 1000)  # a record has more than a kilobyte
    prev, latest, size, number = "", "", 0, 0
    for count, path in enumerate(files, 1):
        with gzip.open(path, "wb", 1) if path.suffix == ".gz" else path.open("wb") as file:
            while size < megabytes * 1e6 * count / FILES:
                record, number = next(source), number + 1
                time = stamp(at + timedelta(seconds=number))
                record |= {"seq": number, "time": time, "prev": prev, "before": {"bytes": size, "latest": latest}}
                record |= {"id": event_id(record["boot_id"], number)} if "id" in record else {}
                line = to_json(record).encode()
                file.write(line + b"\n")
                prev, latest, size = sha256(line).hexdigest(), time, size + len(line) + 1
    return files


def cpu_s(words: list[str], tree: Path) -> float:
    """Run a command, and return the CPU time of all its processes. Raises CalledProcessError."""
    child = subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, cwd=tree)
    _, child.returncode, used = os.wait4(child.pid, 0)
    if child.returncode:
        raise subprocess.CalledProcessError(child.returncode, words)
    return used.ru_utime + used.ru_stime


def instructions(words: list[str], tree: Path) -> int:
    """Count those of a command in user space. Raises CalledProcessError."""
    counter = ["valgrind", "--tool=cachegrind", "--cache-sim=no", f"--cachegrind-out-file={os.devnull}"]
    said = subprocess.run([*counter, *words], capture_output=True, text=True, cwd=tree, check=True).stderr
    return int(re.findall(r"I +refs: +([\d,]+)", said)[-1].replace(",", ""))


def _enforcer(command: str, log: Path) -> list[str]:
    return [sys.executable, "-m", "enforcer.cli.main", *command.split(), "--file", str(log)]


def measure(files: list[Path], trees: list[Path]) -> None:
    """Print a line for each command and tree. The programs take turns, and the best run of each counts."""
    for tree in trees:
        subprocess.run([sys.executable, "-m", "compileall", "-q", "enforcer"], cwd=tree, check=True)
    for command, how in LISTINGS.items():
        jq = ["sh", "-c", f"zcat -f {shlex.join(map(str, files))} | jq {shlex.join(how)}"]
        programs = [(jq, HERE), *((_enforcer(command, files[-1]), tree) for tree in trees)]
        jq_s, *ours = map(min, zip(*([cpu_s(*each) for each in programs] for _ in range(RUNS)), strict=True))
        for tree, own_s in zip(trees, ours, strict=True):
            print(f"{command:<18}{own_s:6.2f} s, jq {jq_s:6.2f} s, ratio {own_s / jq_s:.2f}  {tree}", flush=True)
    for command in SHORT if shutil.which("valgrind") else ():
        for tree in trees:
            millions = instructions(_enforcer(command, files[-1]), tree) / 1e6
            print(f"{command:<18}{millions:6.0f} M instructions  {tree}", flush=True)


def main(megabytes: str = "200", *others: str) -> None:
    with tempfile.TemporaryDirectory(prefix="audit-") as place:
        measure(write_log(Path(place), float(megabytes)), [HERE, *map(Path, others)])


if __name__ == "__main__":
    main(*sys.argv[1:])
