# SPDX-License-Identifier: GPL-2.0-or-later
"""A process stands still between a request and its answer. The answer is then as old as the request."""

import pytest
from lab_asking import play
from lab_cluster import Cluster

from enforcer.model.lease import Guarantee, Liveness
from enforcer.stores.etcd import joining, snapshots
from enforcer.stores.etcd.connection.api import Etcd
from enforcer.stores.etcd.records import KeyLayout
from enforcer.stores.kubernetes import session
from enforcer.stores.kubernetes.nodes import readiness
from enforcer.util.clock import boot_ns


class Clock:
    """The boot clock of these modules. Only the test moves it."""

    def __init__(self, monkeypatch, *modules):
        self.ns, self._monkeypatch = boot_ns(), monkeypatch
        for module in modules:
            monkeypatch.setattr(module, "boot_ns", lambda: self.ns)

    def stands_still_in(self, owner, name, seconds):
        """Let so much time pass before the next call of this method returns."""
        call = getattr(owner, name)

        async def late(*arguments, **more):
            answer = await call(*arguments, **more)
            self.ns += seconds * 10**9
            self._monkeypatch.setattr(owner, name, call)
            return answer

        self._monkeypatch.setattr(owner, name, late)


@pytest.mark.parametrize("lun", ["a", None])
def test_a_holder_is_silent_only_by_a_read_that_began_after_its_time(etcd_cluster: Cluster, monkeypatch, lun) -> None:
    async def scenario(c: Cluster) -> None:
        c.promises = Guarantee.CUT
        one, two = await c.boot("node-1"), await c.boot("node-2")
        await one.must_take("a")
        await one.crash()
        clock = Clock(monkeypatch, snapshots)
        await two.store.leases(lun)
        clock.stands_still_in(two.store._etcd, "read", 10)
        assert [held.liveness for held in await two.store.leases(lun)] == [Liveness.STRANDED]
        assert [held.liveness for held in await two.store.leases(lun)] == [Liveness.SILENT]

    play(etcd_cluster, scenario)


@pytest.mark.parametrize(("waited_s", "stays"), [(1, True), (9, False)])
def test_a_node_joins_again_if_two_answers_hide_a_long_absence(monkeypatch, waited_s, stays) -> None:
    clock = Clock(monkeypatch, joining)
    node = joining.JoinHandshake(Etcd(None), KeyLayout("c"), None, 30)
    for is_first in (True, False):
        began_ns = clock.ns
        clock.ns += waited_s * 10**9
        node.record_read(None, began_ns)
        node.joined |= is_first
    assert node.joined is stays


@pytest.mark.parametrize("cluster", ["kubernetes"], indirect=True)
def test_a_late_answer_of_kubernetes_is_no_recent_renewal(cluster: Cluster, monkeypatch) -> None:
    async def scenario(c: Cluster) -> None:
        node, clock = await c.boot("node-1"), Clock(monkeypatch, session, readiness)
        clock.stands_still_in(node.session._sessions, "change", 10)
        await node.session.renew(budget_s=30)
        assert node.store.readiness.reached_since_ns()
        clock.ns += 10 * 10**9
        assert not node.store.readiness.reached_since_ns()

    play(cluster, scenario)
