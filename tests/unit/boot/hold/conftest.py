# SPDX-License-Identifier: GPL-2.0-or-later
"""A made-up node of a cluster, for the tests of the hold."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab_group import StillLoop
from lab_hold import Host, Node
from lab_homes import Site


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    with asyncio.Runner(loop_factory=StillLoop) as runner:
        made = Node(tmp_path, monkeypatch, runner)
        yield made
        made.stop()


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    with asyncio.Runner(loop_factory=StillLoop) as runner:
        made = Site(tmp_path, monkeypatch, runner)
        yield made
        made.close()
