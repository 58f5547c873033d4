# SPDX-License-Identifier: GPL-2.0-or-later
"""A node without a kernel for each test, and the judge of it."""

from __future__ import annotations

from pathlib import Path

import pytest
from lab_court import BROKEN, LOCAL, Court
from lab_node import Node, disk, make_node
from lab_preparing import SOURCE, VOLUME, WAL, WAL_SOURCE, Site
from lab_reserving import World

from enforcer.daemon.control import server
from enforcer.daemon.prepare import preparation
from enforcer.daemon.requests import callers
from enforcer.daemon.requests.stages import resolver
from enforcer.model.disks.resource import Device, ResourceId
from enforcer.storage import dmtable, sources
from enforcer.storage.dmtable import DmTable, DmTableError


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    return make_node(tmp_path, monkeypatch)


@pytest.fixture
def root_asks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The control socket takes the test for root."""
    monkeypatch.setattr(server, "_uid", lambda _: 0)


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path)


@pytest.fixture
def court(node: Node, monkeypatch: pytest.MonkeyPatch) -> Court:
    court = Court(node)
    node.add(disk(LOCAL, "vda", ResourceId("local-1")))
    node.add(Device(BROKEN, "sdx", (), ("wwn-x",), problem="its paths disagree"))

    def read(_tid: int, _address: int) -> DmTable:
        if isinstance(court.table, DmTableError):
            raise court.table
        return court.table

    monkeypatch.setattr(resolver, "find_companions", court.companions)
    monkeypatch.setattr(sources, "resolve", lambda _tid, path, **_: court.paths.get(path))
    monkeypatch.setattr(dmtable, "read_table", read)
    return court


@pytest.fixture
def site(court: Court, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr(callers, "may_mount", lambda _tid: True)  # who asks is made up
    monkeypatch.setattr(preparation, "_APPEARS_S", 0.0)
    court.paths |= {SOURCE: VOLUME, WAL_SOURCE: WAL}
    return Site(tmp_path, court)
