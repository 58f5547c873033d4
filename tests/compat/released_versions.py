# SPDX-License-Identifier: GPL-2.0-or-later
"""The released versions, for tests that run over all of them."""

from __future__ import annotations

import json
import tarfile
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import released_program
import released_program_0_2
import released_program_0_2b
import released_program_0_3
import released_program_0_4
import released_program_0_5
import released_program_0_6

SAMPLES = Path(__file__).parent / "samples"
# tests/stores/whole_node.py and tools/rig/ from ``git archive ef98fbb6``. They run the releases from 0.3.0 to 0.6.0.
_WHOLE_NODE = SAMPLES / "whole-node.tar.xz"
_PARTS = ("enforcer/", "tools/shipped/kubernetes/", "tools/__init__.py", "tools/rig/", "tests/stores/")


@dataclass
class Version:
    """A program that was written for one version, and what that version has left."""

    program: ModuleType

    def __str__(self) -> str:
        return self.program.VERSION if self.place == SAMPLES else self.program.PLACE

    @property
    def place(self) -> Path:
        """The directory of its samples."""
        return SAMPLES / self.program.PLACE

    def load(self, name: str) -> Any:
        """Read a sample that is JSON."""
        return json.loads((self.place / name).read_text())

    @cached_property
    def answers(self) -> Any:
        """What the program said with that version."""
        return self.load("answers.json")

    @cached_property
    def replies(self) -> Any:
        """By command, what was said on the control socket."""
        return self.load("replies.json")

    def leases_of(self, node: str, store: str) -> list[str]:
        """The leases of one node in a sample of a store."""
        leases = (said.partition(": ")[2] for said in self.answers["records"][store]["leases"])
        return [said for said in leases if said.split()[2] == node]


V0_1 = Version(released_program)
V0_2 = Version(released_program_0_2)
V0_2B = Version(released_program_0_2b)  # the second build that calls itself 0.2.0
V0_3 = Version(released_program_0_3)
V0_4 = Version(released_program_0_4)
V0_5 = Version(released_program_0_5)
V0_6 = Version(released_program_0_6)
SINCE_0_3 = (V0_3, V0_4, V0_5, V0_6)
VERSIONS = (V0_1, V0_2, V0_2B, *SINCE_0_3)
each_version = pytest.mark.parametrize("version", VERSIONS, ids=str)
since_0_2b = pytest.mark.parametrize("version", [V0_2B, *SINCE_0_3], ids=str)
with_commands = pytest.mark.parametrize("version", [V0_2, *SINCE_0_3], ids=str)  # V0_2B has only stored data


def unpacked(version: Version, below: Path) -> Path:
    """Unpack the code and the manifest of a version, and a whole node that knows its names, once for each directory."""
    place = below / f"code-{version}"
    for archive in () if place.exists() else (*version.place.glob("source-*.tar.xz"), _WHOLE_NODE):
        with tarfile.open(archive) as packed:
            for member in packed:
                if member.isfile() and member.name.startswith(_PARTS):
                    (place / member.name).parent.mkdir(parents=True, exist_ok=True)
                    (place / member.name).write_bytes(packed.extractfile(member).read())
    return place


def still(now: object, before: object) -> object:
    """What is said now, without keys that came later."""
    if isinstance(now, dict) and isinstance(before, dict):
        return {key: still(value, before[key]) for key, value in now.items() if key in before}
    if isinstance(now, list) and isinstance(before, list) and len(now) == len(before):
        return [still(*pair) for pair in zip(now, before, strict=True)]
    return now
