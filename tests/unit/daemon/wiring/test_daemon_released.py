# SPDX-License-Identifier: GPL-2.0-or-later
"""Today's daemon starts on what the released one left, and its answers have all the fields that programs know."""

from __future__ import annotations

import gzip
import json
import shutil
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from lab_daemon import Lab
from lab_node import run

from tools.rig.machine import Machine, naa, page83

SAMPLES = Path(__file__).parents[3] / "compat/samples"
TALK = [talk for asked in json.loads((SAMPLES / "replies.json").read_text()).values() for talk in asked["talk"]]
BEFORE = {talk["request"]["verb"]: talk["reply"] for talk in TALK}
GATE = ("status.kernel",)  # the test has no kernel to ask


@pytest.fixture
def lab(tmp_path: Path, root_asks: None) -> Lab:
    """A node with one disk, and the state directory of the released version."""
    made = Lab(tmp_path)
    shutil.rmtree(tmp_path / "root")
    Machine(tmp_path / "root").scsi("sdb", "8:16", vpd83=page83(naa("5000c500a0000000")))
    (tmp_path / "state").mkdir()
    (tmp_path / "state/leases.sqlite").write_bytes(gzip.decompress((SAMPLES / "stores/leases.sqlite.gz").read_bytes()))
    shutil.copy(SAMPLES / "stores/seen.json", tmp_path / "state")
    return made


def missing(path: str, now: Any, before: Any) -> Iterator[str]:
    """The fields that an answer had and has no more, or that hold something else now."""
    if path in GATE:
        return
    if before is not None and now is not None and type(now) is not type(before):
        yield f"{path} is {now!r}, and was {before!r}"
    elif isinstance(before, dict):
        for key, value in before.items():
            if key in now:
                yield from missing(f"{path}.{key}", now[key], value)
            else:
                yield f"{path}.{key}"
    elif isinstance(before, list) and before and now and isinstance(before[0], dict):
        yield from missing(f"{path}[]", now[0], before[0])


def test_each_verb_answers_with_the_fields_that_it_had(lab: Lab) -> None:
    async def scenario() -> dict[str, Any]:
        async with AsyncExitStack() as stack:
            await lab.start(stack)
            return {
                "status": await lab.ask("status"),
                "who": await lab.ask("who"),
                "layers": await lab.ask("layers", devices=["8:16"]),
                "fence-confirm": await lab.ask("fence-confirm", node="node-2", boot_id="boot-of-node-2", force=True),
                "policy-reload": await lab.ask("policy-reload"),
            }

    answers = run(scenario())
    assert [field for verb, now in answers.items() for field in missing(verb, now, BEFORE[verb])] == []
    assert [device["named_by"] for device in answers["who"]["devices"]] == ["page 83h"]
    assert answers["who"]["devices"] and answers["who"]["nodes"] and answers["layers"]["layers"]
    leases = {lease["resource"]: lease["holder"]["node"] for lease in answers["who"]["leases"]}
    assert leases["wwn-0x5000c500d"] == "node-3", "the leases of other nodes are still there"
