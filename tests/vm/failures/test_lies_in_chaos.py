# SPDX-License-Identifier: GPL-2.0-or-later
"""Restores of etcd and clones, each with other faults at the same time (``tools/chaos/proofs.py``)."""

from __future__ import annotations

import pytest

from tools.chaos import proofs


@pytest.mark.soak
def test_the_rival_never_writes_before_the_holder_has_ended(request: pytest.FixtureRequest) -> None:
    assert proofs.run(7, proofs.STEPS, request.config.getoption("--kernel"), print) == []
