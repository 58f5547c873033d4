# SPDX-License-Identifier: GPL-2.0-or-later
"""Nodes that lease names."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from lab_cluster import EtcdServer
from lab_groups import make_group
from lab_lease_nodes import Node


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--lease-runs", type=int, default=2, help="how often a command is taken over in the long run")
    parser.addoption("--lease-seed", type=int, default=7, help="by which faults")


@pytest.fixture
def boot(etcd: EtcdServer, tmp_path: Path) -> Iterator[Callable[..., Node]]:
    """Boots a node of one cluster, with all of its programs."""
    make_group().rmdir()
    cluster, nodes = uuid.uuid4().hex, list[Node]()

    def booted(name: str, **more: str) -> Node:
        nodes.append(Node(name, tmp_path / name, cluster, etcd.url, **more))
        return nodes[-1]

    yield booted
    for node in nodes:
        node.end()
