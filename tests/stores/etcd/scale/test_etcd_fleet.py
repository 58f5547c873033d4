# SPDX-License-Identifier: GPL-2.0-or-later
"""The fleet in a box that ``make bench FLEET=1`` measures. Here requests and bytes are counted."""

from __future__ import annotations

import asyncio

import pytest

from enforcer.model.lease import Granted
from tools.rig import many_luns
from tools.scaling import fleet
from tools.scaling.fleet_node import WITHIN_S, Member, Site, daemon_of

KIB = 1024


@pytest.mark.soak
def test_a_fleet_asks_in_proportion_to_its_nodes_and_spreads_over_the_members(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The daemon's whole rounds and the keeper's renewals, on three members."""
    for times in ("ROUNDS", "READS", "LEASES"):
        monkeypatch.setattr(fleet, times, 3)
    few, many = fleet.run((12, 120))
    for what in (fleet.QUIET, fleet.RENEWAL, fleet.BUSY):
        assert many.of(what).bytes < 1.1 * few.of(what).bytes, what
        assert many.of(what).requests == few.of(what).requests, what
    assert few.of(fleet.QUIET).bytes < KIB
    assert len(many.by_member) == 3 and min(many.by_member) > 25


def test_a_first_lease_takes_two_calls() -> None:
    """One reads what stands in the way, one writes the lease. What else a first use waits for is the disk itself."""

    async def requests() -> int:
        member = Member(site, "node-0001")
        await member.join(frozenset({many_luns.name(0)}))
        daemon = daemon_of(member, site)
        await daemon.reconciler.run_once()
        before = member.client.requests
        device = daemon.devices.known[many_luns.numbers(1)[0]].device
        assert isinstance(await daemon.leases.acquire(device, 1, {}, budget_s=WITHIN_S), Granted)
        taken = member.client.requests - before
        await member.client.close()
        return taken

    with fleet.box() as (server, place):
        site = Site(tuple(member.url for member in server.members), "first-lease", place)
        assert asyncio.run(requests()) == 2
