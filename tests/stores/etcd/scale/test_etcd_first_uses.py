# SPDX-License-Identifier: GPL-2.0-or-later
"""The hundredth volume of a LUN costs a whole daemon what the first did. Work is counted, so no machine is too slow."""

from __future__ import annotations

from typing import NamedTuple

import pytest
from lab_cluster import EtcdServer

from tools.scaling.first_uses import Work, first_uses

MOST = 1.2


class Costs(NamedTuple):
    uses: list[Work]
    release: Work


@pytest.fixture(scope="module")
def few(etcd: EtcdServer, tmp_path_factory: pytest.TempPathFactory) -> Costs:
    """A group of two volumes that no other node uses."""
    return Costs(*first_uses(etcd.url, tmp_path_factory.mktemp("few"), 2))


@pytest.fixture(scope="module")
def many(etcd: EtcdServer, tmp_path_factory: pytest.TempPathFactory) -> Costs:
    """A hundred volumes, beside 20 leases and 20 clean releases of another node."""
    return Costs(*first_uses(etcd.url, tmp_path_factory.mktemp("many"), 100, elsewhere=20))


def test_the_hundredth_first_use_takes_the_calls_of_a_first_one(few: Costs, many: Costs) -> None:
    assert 0 < many.uses[-1].calls <= MOST * few.uses[0].calls


def test_the_hundredth_first_use_asks_etcd_for_little_more_than_a_second_one(few: Costs, many: Costs) -> None:
    """Both read the lease before theirs. The hundredth also reads the other node's session, and checks etcd's past."""
    assert 0 < many.uses[-1].bytes <= 1.5 * few.uses[1].bytes


def test_every_first_use_takes_two_requests(few: Costs, many: Costs) -> None:
    assert {work.requests for work in (*few.uses, *many.uses)} == {2}


def test_a_release_costs_no_more_beside_a_hundred_leases(few: Costs, many: Costs) -> None:
    assert 0 < many.release.calls <= MOST * few.release.calls
    assert many.release.requests == few.release.requests == 1
