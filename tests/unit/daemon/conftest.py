# SPDX-License-Identifier: GPL-2.0-or-later
"""The node without a kernel of the workflow's tests."""

from __future__ import annotations

from pathlib import Path

import pytest
from lab_node import Node, make_node

from enforcer.daemon import control


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    return make_node(tmp_path, monkeypatch)


@pytest.fixture
def root_asks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The control socket takes the test for root."""
    monkeypatch.setattr(control, "_uid", lambda _: 0)
