# SPDX-License-Identifier: GPL-2.0-or-later
"""A keeper that cannot write its files leaves nothing more permitted than the revoker and the daemon know."""

from __future__ import annotations

import errno
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from enforcer import settings
from enforcer.keeper.duties import Keeper
from enforcer.linux.files import atomic_file
from enforcer.model.guarantee import FencingTiers
from enforcer.node.identity import read_session
from enforcer.node.run_files import read_deadline
from enforcer.node.session import SessionFacts


@pytest.fixture
def keeper(tmp_path: Path) -> Any:
    text = f'[node]\nname = "node-1"\n[paths]\nrun_dir = "{tmp_path}"\nstate_dir = "{tmp_path}"\n'
    return Keeper(settings.parse(text))


def fail_with(number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def write(*_: object) -> None:
        raise OSError(number, "no room")

    monkeypatch.setattr(atomic_file, "write", write)


@pytest.mark.parametrize(
    ("number", "cut_s", "then", "kernel", "revoker"),
    [
        (errno.EDQUOT, 3, 200, 200, 200),
        (errno.EROFS, 3, 200, 100, 100),
        (errno.EROFS, 0, 200, 200, 100),
        (errno.EROFS, 3, 0, 0, 100),
    ],
    ids=["the spare helps", "not beyond the cut", "no cut", "the session is lost"],
)
def test_the_kernels_deadline(
    keeper: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    number: int,
    cut_s: int,
    then: int,
    kernel: int,
    revoker: int,
) -> None:
    told: dict[int, Any] = {}
    keeper._tiers, keeper._attach_to_gate = FencingTiers(cut_s), lambda: None
    keeper._tables = SimpleNamespace(deadline=SimpleNamespace(put=told.__setitem__))
    keeper._write_deadline(100)
    fail_with(number, monkeypatch)
    keeper._write_deadline(then)
    written = read_deadline(tmp_path)
    assert written is not None and (told[0].deadline_ns, written.stop_ns) == (kernel, revoker)


def test_a_session_that_cannot_be_corrected_is_withdrawn(
    keeper: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keeper._write_session(SessionFacts(1, 2, 30), FencingTiers(3, 10))
    assert read_session(tmp_path)[0] is not None
    fail_with(errno.ENOSPC, monkeypatch)
    keeper._write_session(SessionFacts(1, 2, 30), FencingTiers(3))
    assert read_session(tmp_path)[0] is None
