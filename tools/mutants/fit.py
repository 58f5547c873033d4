# SPDX-License-Identifier: GPL-2.0-or-later
"""Whether a mutant still fits the checkout: the text that it replaces is there, and so is each test that it names."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from tools.mutants.row import Mutant, Suite
from tools.test.tiers import LINT


class MutantError(Exception):
    """The mutant itself is no good: its text or its test is not there, or it does not compile."""


def broken(mutant: Mutant, text: str) -> str:
    """The text with the mutant in it. Raises MutantError if it does not hold the old text exactly once."""
    found = text.count(mutant.old)
    if found != 1:
        raise MutantError(f"{mutant.name} is stale: {mutant.file} holds the old text {found} times")
    return text.replace(mutant.old, mutant.new)


def check(mutant: Mutant, checkout: Path) -> None:
    """Raises MutantError if the mutant does not fit the files below ``checkout``."""
    path = checkout / mutant.file
    if not path.exists():
        raise MutantError(f"{mutant.name} is stale: there is no {mutant.file}")
    if broken(mutant, text := path.read_text()) == text:
        raise MutantError(f"{mutant.name} changes nothing")
    if mutant.suite is Suite.LINT:
        if mutant.test not in LINT:
            raise MutantError(f"{mutant.name} is stale: lint has no check {mutant.test!r}")
        return
    for wanted in (mutant.test, *mutant.select):
        file, _, test = wanted.partition("::")
        if test.partition("[")[0] not in _tests(checkout / file):
            raise MutantError(f"{mutant.name} is stale: there is no test {wanted}")


def misfits(mutants: Iterable[Mutant], checkout: Path) -> list[str]:
    """What is wrong with those that do not fit, one sentence for each."""
    found = []
    for mutant in mutants:
        try:
            check(mutant, checkout)
        except MutantError as error:
            found.append(str(error))
    return found


def _tests(file: Path) -> set[str]:
    if not file.exists():
        return set()
    return set(re.findall(r"^(?:async )?def (\w+)", file.read_text(), re.MULTILINE))  # parsing would slow lint down
