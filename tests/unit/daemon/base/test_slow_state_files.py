# SPDX-License-Identifier: GPL-2.0-or-later
"""A slow /var keeps no verdict waiting. Its files are still written in order, and before a key is registered."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab_node import run
from lab_reserving import World
from lab_waiting import HANG_S, until

from enforcer.linux.files import atomic_file
from enforcer.storage.reservations.key_notes import KeyNotes


class SlowVar:
    def __init__(self) -> None:
        self.begun: list[str] = []
        self.answers = threading.Event()
        self._write = atomic_file.write

    def write(self, path: Path, content: str) -> None:
        if path.name == "keyed-luns":
            assert threading.current_thread() is not threading.main_thread()
            self.begun.append(content)
            self.answers.wait(HANG_S)
        self._write(path, content)


@pytest.fixture
def var(monkeypatch: pytest.MonkeyPatch) -> Iterator[SlowVar]:
    made = SlowVar()
    monkeypatch.setattr(atomic_file, "write", made.write)
    yield made
    made.answers.set()


def test_no_key_is_registered_before_its_lun_is_written_down(world: World, var: SlowVar) -> None:
    async def scenario() -> None:
        one = world.node("one")
        mounting = asyncio.create_task(one.mount())
        await until(lambda: var.begun or mounting.done())
        await asyncio.wait({mounting}, timeout=0.05)
        keys = dict(world.array.keys)
        var.answers.set()
        assert not await mounting and not keys and world.array.keys

    run(scenario())


def test_a_lun_that_is_added_while_its_removal_is_written_is_in_the_file_afterwards(tmp_path, var: SlowVar) -> None:
    async def scenario() -> None:
        (tmp_path / "keyed-luns").write_text("a\n")
        notes = KeyNotes(tmp_path, tmp_path)
        notes.remove("a")
        await until(lambda: var.begun)
        notes.add("b")
        notes.add("a")
        var.answers.set()
        await notes.wait_saved("a")
        assert var.begun == ["", "a\nb\n"] and KeyNotes(tmp_path, tmp_path).luns == {"a", "b"}

    run(scenario())
