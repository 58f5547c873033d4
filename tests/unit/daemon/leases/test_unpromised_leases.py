# SPDX-License-Identifier: GPL-2.0-or-later
"""A late grant whose promise cannot be written is never usable, holds up nothing else, and goes without room."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
from lab_node import A1, A2, ME, PART, PART2, SECOND, B, Node, run

from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.keeper.watchdog_feeding import has_guarded_use
from enforcer.kernel.abi import GuardState
from enforcer.linux.files import atomic_file
from enforcer.model.lease import Guarantee
from enforcer.storage.usage.scan import Usage
from tools.rig.leases import lab_promises


@pytest.fixture(params=[Guarantee.CUT, Guarantee.WATCHDOG])
def full(node: Node, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Node]:
    """A node with a full /run. It holds A1, and has not heard of its grant of B."""
    node.tell = lab_promises(node.devices.catalogue, tmp_path, store=StoreHealth(adopted=True), root=node.sysfs).publish
    run(node.hold(node.there[PART]))
    node.store.hold(B, ME, guarantee=request.param)
    with mock.patch.object(atomic_file, "write", side_effect=OSError(errno.ENOSPC, "No space left on device")):
        yield node


def test_the_round_that_finds_it_publishes_all_else(full: Node) -> None:
    before = full.state(PART2)
    full.store.hold(A2)
    for _ in range(2):
        run(full.leases.comparison.refresh())
    assert B in full.held() and full.state(SECOND) is GuardState.FREE and not full.entry(SECOND).token
    assert full.state(PART2) is not before


def test_another_lease_is_released_beside_it_and_then_itself(full: Node) -> None:
    run(full.leases.comparison.refresh())
    run(full.leases.releaser.try_release(A1))
    assert full.store.ours().keys() == {B} and full.state(PART) is GuardState.FREE
    run(full.leases.releaser.release_unused())
    assert full.store.ours() == {}


def test_another_lease_is_granted_beside_it(full: Node) -> None:
    run(full.leases.comparison.refresh())
    run(full.take(full.there[PART2]))
    assert full.state(PART2) is GuardState.LIVE and not full.entry(SECOND).token


def test_a_new_daemon_adopts_the_other_leases(full: Node) -> None:
    full.build()
    run(full.leases.adopt_with_facts())
    assert full.held().keys() == {A1, B} and not full.entry(SECOND).token


def test_a_caller_does_not_get_it(full: Node) -> None:
    run(full.leases.comparison.refresh())
    assert "the promise of its lease cannot be written" in run(full.refused(full.there[SECOND])).reason
    assert full.state(SECOND) is GuardState.FREE


@pytest.mark.parametrize("is_counted", [True, False])
def test_a_use_keeps_its_adopted_lease_and_the_keeper_sees_it(full: Node, is_counted: bool) -> None:
    """The file of the previous daemon also lacks a promise if a path or a partition has come since."""
    full.used[SECOND] = Usage(mounted_at=["/srv"])
    full.count(SECOND, uses=int(is_counted))
    full.build()
    if not is_counted:
        full.devices.classifier.record_use(SECOND, Usage(mounted_at=["/srv"]))
    run(full.leases.adopt_with_facts())
    for _ in range(2):
        assert has_guarded_use(full.tables, cut=lambda: frozenset(full.there) - {SECOND})
        run(full.leases.releaser.release_unused())
        assert B in full.store.ours() and full.state(SECOND) is GuardState.FREE
