# SPDX-License-Identifier: GPL-2.0-or-later
"""A daemon tells which leases are stranded, when their holder was last heard, and whether time frees its own."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from lab_node import ME, OTHER, run

from enforcer import settings
from enforcer.daemon import service
from enforcer.daemon.config.own_session import OwnSession
from enforcer.daemon.reconcile.node_verbs import NodeVerbs
from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import WISHES
from enforcer.model.lease import HeldLease, Lease, Liveness, Mode, NodeRecord

NOON = datetime(2026, 11, 21, 12, tzinfo=UTC)


@dataclass
class Store:
    """Holds leases of the other node, and the survivor's clock."""

    name: str = "etcd"
    gone_after_s: float = 30
    liveness: Liveness = Liveness.LIVE
    after_s: int = 0

    async def leases(self) -> tuple[HeldLease, ...]:
        resources = (ResourceId("wwn-a"), ResourceId(WISHES))
        return tuple(HeldLease(Lease(each, Mode.EX, OTHER, 7, ""), self.liveness) for each in resources)

    async def nodes(self) -> tuple[NodeRecord, ...]:
        return (NodeRecord(OTHER, "", (), self.liveness is Liveness.LIVE),)


def survivor(store: Any, *looks: tuple[int, Liveness]) -> NodeVerbs:
    """A node that has looked at the store so many seconds after noon, and found the other one in that state."""
    verbs = NodeVerbs(ME, store, lambda *_: None, lambda: NOON + timedelta(seconds=store.after_s))
    for store.after_s, store.liveness in looks:
        run(verbs.on_leases(run(store.leases())))
    return verbs


def last_heard(verbs: NodeVerbs) -> str:
    answer: Any = run(verbs.list({}))
    return str(answer["nodes"][0]["last_heard"])


@pytest.mark.parametrize(("name", "lasts_s"), [("etcd", 30), ("kubernetes", 32), ("sanlock", 140)])
def test_a_node_was_last_seen_when_it_died_and_not_when_its_session_ended(name: str, lasts_s: int) -> None:
    looks = (lasts_s - 3, Liveness.LIVE), (lasts_s, Liveness.STRANDED), (900, Liveness.STRANDED)
    assert last_heard(survivor(Store(name, lasts_s), *looks)) == "2026-11-21T12:00:00Z"


def test_it_is_known_before_the_next_round_too() -> None:
    store = Store()
    verbs = survivor(store, (28, Liveness.LIVE))
    store.after_s = 30
    store.liveness = Liveness.STRANDED
    assert last_heard(verbs) == "2026-11-21T12:00:00Z"


def test_a_survivor_that_was_away_does_not_call_the_other_dead_for_all_that_time() -> None:
    assert last_heard(survivor(Store(), (0, Liveness.LIVE), (3630, Liveness.STRANDED))) == "2026-11-21T13:00:00Z"


def test_an_external_store_may_have_seen_it_until_it_called_it_gone() -> None:
    looks = (27, Liveness.LIVE), (30, Liveness.STRANDED)
    assert last_heard(survivor(Store("external"), *looks)) == "2026-11-21T12:00:30Z"


def test_of_a_node_that_was_never_seen_live_it_is_not_known() -> None:
    assert last_heard(survivor(Store(), (0, Liveness.STRANDED), (3, Liveness.STRANDED))) == ""


@pytest.mark.parametrize("liveness", Liveness)
def test_status_names_a_lease_as_long_as_its_holder_is_gone_but_not_proven_silent(liveness: Liveness) -> None:
    named = [{"node": OTHER.node, "boot_id": OTHER.boot_id, "resources": ["wwn-a"]}]
    told = survivor(Store(), (0, Liveness.STRANDED), (3, liveness)).status()
    sections = {
        Liveness.STRANDED: {"stranded": named},
        Liveness.PREEMPTIBLE: {"stranded": [named[0] | {"reserved": True}]},
        Liveness.SILENT: {"expired": named},
    }
    assert told == {"stranded": [], **sections.get(liveness, {})}


@pytest.mark.parametrize(
    ("lost", "promised"),
    [
        ('hypervisor_pauses = "no"\ncut = "0s"', False),
        ('hypervisor_pauses = "yes"\ncut = "6s"', False),
        ('hypervisor_pauses = "no"\ncut = "6s"', True),
        ('hypervisor_pauses = "no"\ncut = "0s"\nwatchdog = "/dev/watchdog0"\nwatchdog_timeout = "10s"', True),
    ],
)
def test_the_log_promises_a_takeover_only_if_this_node_silences_itself(lost, promised, tmp_path: Path, caplog) -> None:
    file = tmp_path / "enforcer.toml"
    file.write_text(f'[store]\nkind = "etcd"\nendpoints = ["http://127.0.0.1:1"]\nttl = "60s"\n[lost]\n{lost}\n')
    idle: Any = SimpleNamespace(known={}, now=SimpleNamespace(generation=1))
    parts: Any = SimpleNamespace(session=OwnSession(settings.load(file), idle), devices=idle, policy=idle)
    with caplog.at_level("INFO"):
        service._log_ready(parts)
    assert ("taken over within" in caplog.text) == promised
