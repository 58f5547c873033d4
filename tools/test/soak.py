# SPDX-License-Identifier: GPL-2.0-or-later
"""The record of ``make soak``: the files that have passed, each with the digest of its inputs and its time.

Several suites add to it at a time, so it is a file of JSON lines that only grows.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import os
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from tools.test.children import ROOT
from tools.test.inputs import Tree

_VARIABLES = ("LAB_ANSIBLE", "LAB_BOOT", "LAB_ETCD", "LAB_KUBERNETES", "LAB_KVM", "HYPOTHESIS_PROFILE")


@dataclass(frozen=True, slots=True)
class Passed:
    """One line of the record."""

    suite: str
    file: str
    inputs: str
    seconds: float
    skipped: list[str]  # these cases are tried again, because what they lacked may be there now
    commit: str


def _place(root: Path) -> Path:
    return root / f".cache-{os.geteuid()}/soak.jsonl"


def _read(root: Path) -> list[Passed]:
    """A line that a power cut has damaged counts as none."""
    try:
        lines = _place(root).read_bytes().splitlines()
    except OSError:
        return []
    found = []
    for line in lines:
        try:
            found.append(Passed(**json.loads(line)))
        except (ValueError, TypeError):
            continue
    return found


class Record:
    """The files of one suite that have passed. Making one raises OSError, CalledProcessError."""

    def __init__(self, root: Path, suite: str, words: str = "", *, only_imports: bool = False) -> None:
        """``words`` are the suite's own arguments."""
        self._given = repr([words, *(os.environ.get(name, "") for name in _VARIABLES)])
        self._root = root
        self._suite = suite
        self._only_imports = only_imports
        self._tree = Tree(root)
        self._passed = [each for each in _read(root) if each.suite == suite]
        described = subprocess.run(["git", "describe", "--always", "--dirty"], cwd=root, capture_output=True, text=True)
        self._commit = described.stdout.strip()

    def _digest(self, file: str, *, now: bool = False) -> str:
        files = self._tree.digest(file, only_imports=self._only_imports, now=now)
        return hashlib.sha256(f"{files} {self._given}".encode()).hexdigest()[:20]

    def passed(self, file: str) -> Passed | None:
        """Find the last run in which a file has passed with today's inputs."""
        earlier = [each for each in self._passed if each.file == file]
        inputs = self._digest(file) if earlier else ""
        return next((each for each in reversed(earlier) if each.inputs == inputs), None)

    def add(self, file: str, seconds: float, skipped: list[str], say: Callable[[str], None]) -> None:
        """Record a file that has passed, or say why it is not recorded."""
        try:
            inputs = self._digest(file)
            if inputs != self._digest(file, now=True):
                say(f"soak: {file} is not recorded: its inputs have changed during this run")
                return
            passed = Passed(self._suite, file, inputs, round(seconds, 1), skipped, self._commit)
            _place(self._root).parent.mkdir(exist_ok=True)
            with _place(self._root).open("a+b", buffering=0) as record:
                torn = record.tell() and os.pread(record.fileno(), 1, record.tell() - 1) != b"\n"
                record.write(b"\n" * bool(torn) + json.dumps(dataclasses.asdict(passed)).encode() + b"\n")
        except (OSError, subprocess.CalledProcessError) as error:
            say(f"soak: {file} is not recorded: {error}")


def spared(runs: Sequence[Passed]) -> str:
    """Say what need not run again."""
    files = runs[0].file if len(runs) == 1 else f"{len(runs)} files"
    minutes = sum(each.seconds for each in runs) / 60
    return f"soak: {files} passed before with the same inputs ({minutes:.0f} min)"


def can_record(more: Sequence[str]) -> bool:
    """Say whether this run uses the record, and print why not."""
    if more or os.environ.get("PYTEST_ADDOPTS", "").strip() or os.environ.get("HYPOTHESIS_PROFILE") == "quick":
        print("soak: pytest has extra options, so every file runs and none is recorded", flush=True)
        return False
    try:
        Tree(ROOT)
    except (OSError, subprocess.CalledProcessError) as error:
        print(f"soak: the checkout cannot be read, so every file runs and none is recorded: {error}", flush=True)
        return False
    print(
        f"soak: files that have passed with the same inputs are left out; to begin anew: rm {_place(ROOT)}", flush=True
    )
    return True
