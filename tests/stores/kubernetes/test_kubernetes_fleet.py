# SPDX-License-Identifier: GPL-2.0-or-later
"""The fleet on Kubernetes that ``make bench FLEET=1`` measures. Here requests and bytes are counted."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from lab_kubernetes import KubernetesCluster

from tools.scaling import kubernetes_fleet
from tools.scaling.kubernetes_node import KubernetesNode
from tools.scaling.traffic import Traffic


async def asked(node: KubernetesNode, *, sweeps: bool, watches: bool = False) -> Traffic:
    before = node.client.traffic
    await node.round(sweeps=sweeps, watches=watches)
    return node.client.traffic - before


@pytest.mark.soak
def test_no_quiet_node_asks_more_among_24_than_among_4(kubernetes: KubernetesCluster, tmp_path: Path) -> None:
    """All nodes see one LUN, so each of them could take all others for its neighbours. Half of them do not enforce."""

    async def dearest_rounds() -> list[Traffic]:
        found = []
        async for nodes in kubernetes_fleet.grown(kubernetes.plane, (4, 24), tmp_path, roll_out=True):
            for sweeps in (True, False):
                rounds = [await asked(node, sweeps=sweeps, watches=True) for node in nodes]
                found.append(Traffic(max(each.requests for each in rounds), max(each.bytes for each in rounds)))
            assert {await asked(node, sweeps=False) for node in nodes} == {Traffic(0, 0)}
        return found

    found = asyncio.run(dearest_rounds())
    for few, many in zip(found[:2], found[2:], strict=True):
        assert 0 < many.requests <= few.requests
        assert many.bytes < 1.02 * few.bytes  # versions and tokens get more digits
