# SPDX-License-Identifier: GPL-2.0-or-later
"""Eight times the volumes on one LUN cost a command, and the daemon that answers it, about eight times the calls."""

from __future__ import annotations

import pytest
from lab_cluster import EtcdServer

from tools.scaling.growth import QUERIES, Calls, queries

FEW = 6
MANY = 8 * FEW
NOISE = 100  # calls: an answer may come in more pieces, and each is a turn of the loop


@pytest.fixture(scope="module")
def costs(etcd: EtcdServer, tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Calls]]:
    """With one volume, with few and with many. Another node holds as many again."""
    return [queries(etcd.url, tmp_path_factory.mktemp("queries"), volumes) for volumes in (1, 1 + FEW, 1 + MANY)]


@pytest.mark.parametrize("side", Calls._fields)
@pytest.mark.parametrize("command", QUERIES)
def test_a_volume_costs_no_more_beside_many(costs: list[dict[str, Calls]], command: str, side: str) -> None:
    one, few, many = (getattr(each[command], side) for each in costs)
    assert one > 0
    assert many - one <= 1.25 * MANY / FEW * max(few - one, NOISE)
