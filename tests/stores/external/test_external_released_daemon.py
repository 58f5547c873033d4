# SPDX-License-Identifier: GPL-2.0-or-later
"""Today's daemon takes the requests that programs sent to a release, and its replies have all fields that they know."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

from lab_released_daemon import daemon
from released_versions import Version, with_commands

MEANING = ("ok", "exit", "event", "schema", "protocol", "verbs")  # programs act on these values


def fields(path: str, value: object) -> Iterator[str]:
    """Name each field with its type. A null has none, because the field may have a value another time."""
    yield path
    if value is not None:
        yield f"{path} is {type(value).__name__}"
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from fields(f"{path}.{key}", inner)
    elif isinstance(value, list):
        for inner in value:
            yield from fields(path if path.endswith(".verbs") else f"{path}[]", inner)
    elif path.rpartition(".")[2] in MEANING:
        yield f"{path} = {value}"


@with_commands
def test_each_verb_answers_with_the_fields_that_it_had(version: Version, tmp_path: Path) -> None:
    async def scenario() -> list[str]:
        missing = []
        async with daemon(tmp_path) as ask:
            for talk in (talk for asked in version.replies.values() for talk in asked["talk"]):
                verb, now = talk["request"]["verb"], await ask(talk["request"])
                missing += sorted({*fields(verb, talk["lines"])} - {*fields(verb, now)})
        return missing

    assert asyncio.run(scenario()) == []
