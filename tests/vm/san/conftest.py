# SPDX-License-Identifier: GPL-2.0-or-later
"""Each case of this folder begins with the saved state of the SAN."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tools.lab.san.cluster import San
from tools.lab.san.reserved import ReservedSan

USED = pytest.StashKey[San]()


@pytest.fixture(scope="module")
def machines(request: pytest.FixtureRequest) -> Iterator[San]:
    with San(request.config.getoption("--kernel"), save=not request.config.getoption("--no-save")) as made:
        yield made


@pytest.fixture(scope="module")
def reserving_machines(request: pytest.FixtureRequest) -> Iterator[ReservedSan]:
    with ReservedSan(request.config.getoption("--kernel"), save=not request.config.getoption("--no-save")) as made:
        yield made


@pytest.fixture
def san(request: pytest.FixtureRequest, machines: San) -> San:
    _refresh(request, machines)
    return machines


@pytest.fixture
def reserved(request: pytest.FixtureRequest, reserving_machines: ReservedSan) -> ReservedSan:
    _refresh(request, reserving_machines)
    return reserving_machines


def _refresh(request: pytest.FixtureRequest, machines: San) -> None:
    if request.session.stash.get(USED, None) is machines:
        machines.anew()
    request.session.stash[USED] = machines
