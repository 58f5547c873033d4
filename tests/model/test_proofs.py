# SPDX-License-Identifier: GPL-2.0-or-later
"""Machines that share a name and a store that goes back in time, in every order of events."""

from __future__ import annotations

import pytest

from tools.model import __main__ as model
from tools.model import proofs

MEETS = {
    "a clone takes a node's name": {"mounts over a holder that is rebooted", "mounts over a holder that is fenced"},
    "the store is restored": {"stops the store", "reports", "rebuilds the store", "joins"},
}


@pytest.mark.parametrize("name", proofs.STARTS)
def test_two_machines_never_write(name: str) -> None:
    seen = proofs.explore(proofs.STARTS[name])
    assert seen.found is None, f"\n{model.timeline(seen)}"
    assert seen.complete and set(seen.phases) >= MEETS[name], "a search that sees little proves little"


@pytest.mark.parametrize("name", proofs.BREAKS)
def test_each_stated_limit_is_real(name: str) -> None:
    assert proofs.explore(proofs.BROKEN[name]).found is not None
