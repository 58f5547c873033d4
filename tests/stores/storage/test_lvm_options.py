# SPDX-License-Identifier: GPL-2.0-or-later
"""The options that are understood mean to the installed LVM what they mean to us, however they are shortened."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest

from enforcer.storage.lvm import options
from enforcer.storage.lvm.options import LvmOption, NotUnderstood


def of_lvm(command: str, settings: Path) -> dict[str, LvmOption]:
    """From the lines of its help that show one optional option each. It reads no device."""
    environment = os.environ | {"PATH": f"{os.environ.get('PATH', '')}:/usr/sbin", "LVM_SYSTEM_DIR": str(settings)}
    line = ["lvm", command, "--longhelp"]
    said = subprocess.run(line, env=environment, capture_output=True, text=True, timeout=30, check=True).stdout
    found = re.findall(r"^\t(?:\[ |\( |  ) *(?:-(\w)\|)?--(\w+)( [^])])?", said, re.MULTILINE)
    found += re.findall(r"^  \w+ -(a)\|--(all)()$", said, re.MULTILINE)  # it stands in the place of the arguments
    return {name: LvmOption(letter, name, bool(value)) for letter, name, value in found}


def read_as(command: str, word: str) -> set[tuple[str, bool]]:
    try:
        line = options.split(command, [word, "next"])
    except NotUnderstood:
        return set()
    return {(name, not line.arguments) for name in line.options}


@pytest.mark.parametrize("command", sorted(options.KNOWN))
def test_each_spelling_is_read_as_lvm_reads_it_or_not_at_all(command: str, tmp_path: Path) -> None:
    real = of_lvm(command, tmp_path)
    assert read_as(command, "--yes") == {("yes", False)} and "yes" in real
    for option in real.values():
        starts = (option.name[:length] for length in range(1, len(option.name)))
        short = [start for start in starts if sum(name.startswith(start) for name in real) == 1]
        words = [f"--{each}" for each in (option.name, *short)] + [f"-{option.letter}"] * bool(option.letter)
        for word in words:
            assert read_as(command, word) <= {(option.name, option.has_value)}, word
