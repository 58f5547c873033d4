# SPDX-License-Identifier: GPL-2.0-or-later
"""Each case of this folder begins with the saved state of the SAN."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tools.lab.san.cluster import San

USED = pytest.StashKey[San]()


@pytest.fixture(scope="module")
def machines(request: pytest.FixtureRequest) -> Iterator[San]:
    with San(request.config.getoption("--kernel"), save=not request.config.getoption("--no-save")) as made:
        yield made


@pytest.fixture
def san(request: pytest.FixtureRequest, machines: San) -> San:
    if request.session.stash.get(USED, None) is machines:
        machines.anew()
    request.session.stash[USED] = machines
    return machines
