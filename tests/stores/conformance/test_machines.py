# SPDX-License-Identifier: GPL-2.0-or-later
"""In every store: a name is not a machine, and a node can be retired."""

from __future__ import annotations

import pytest
from lab_asking import play
from lab_cluster import Cluster, Node

from enforcer.daemon.reconcile import former_names
from enforcer.daemon.reconcile.former_names import FormerNames
from enforcer.model.disks.disk_facts import read
from enforcer.model.lease import Denied, Liveness
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError, LeaseLost

SHARED = pytest.mark.parametrize("cluster", ["etcd", "external", "sanlock", "kubernetes"], indirect=True)
ALL = pytest.mark.parametrize("cluster", ["sqlite", "etcd", "external", "sanlock", "kubernetes"], indirect=True)


async def gone(c: Cluster, node: Node) -> None:
    if c.kind != "sqlite":  # there, a node of another boot is gone
        await node.crash()


async def names(node: Node) -> set[str]:
    return {record.holder.node for record in await node.store.nodes()}


@SHARED
def test_a_namesake_without_proof_frees_nothing_until_a_fencing(cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        original, observer = await c.boot("node-1", boot="boot-1"), await c.boot("node-2")
        await original.must_take("a")
        await original.crash()
        clone = await c.boot("node-1", boot="boot-2", session="s2", after=("another",))
        assert await clone.store.forget_old_boots() == ()
        await clone.must_take("b")
        assert [held.namesake for held in await observer.store.leases("a")] == ["boot-2"], "so no fence agent runs"
        for node in (clone, observer):
            denied = await node.take("a")
            assert isinstance(denied, Denied) and denied.blocking[0].liveness is Liveness.STRANDED
            assert "two machines may have one name" in denied.reason
            assert denied.remedy == "enforcer fence confirm node-1 --boot-id boot-1"
        await clone.store.fence_confirm("node-1", "boot-1", "the test")
        await clone.store.forget_old_boots()
        assert ("node-1", "boot-1") in await clone.store.fences(), "the original stays barred"
        await clone.must_take("a")

    play(cluster, scenario)


@SHARED
def test_a_namesake_lifts_no_fencing(cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        original, observer = await c.boot("node-1", boot="boot-1"), await c.boot("node-2")
        await original.must_take("a")
        await original.crash()
        await observer.store.fence_confirm("node-1", "boot-1", "the test")
        await observer.must_take("a")
        clone = await c.boot("node-1", boot="boot-2", session="s2", after=())
        await clone.store.forget_old_boots()
        assert ("node-1", "boot-1") in await observer.store.fences()

    play(cluster, scenario)


@SHARED
def test_a_proven_boot_is_over_also_beside_the_lease_of_a_namesake(cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        observer = await c.boot("node-2")
        for boot, lun in (("unknown", "a"), ("boot-1", "b")):
            before = await c.boot("node-1", boot=boot, session=boot, after=())
            await before.must_take(lun)
            await before.crash()
        after = await c.boot("node-1", boot="boot-2", session="s2", after=("boot-1",))
        await after.store.forget_old_boots()
        await observer.must_take("b")
        assert isinstance(await observer.take("a"), Denied)

    play(cluster, scenario)


@SHARED
def test_a_fencing_bars_its_boot_under_a_new_name_and_no_other_boot(cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        old, observer = await c.boot("old", boot="boot-1"), await c.boot("node-2")
        await old.must_take("a")
        await old.crash()
        await observer.store.fence_confirm("old", "boot-1", "the test")
        with pytest.raises(LeaseLost, match="confirmed fenced"):
            renamed = await c.boot("new", boot="boot-1", former_names=("old",))
            denied = await renamed.take("a")  # a store without a keeper has let it come so far
            assert isinstance(denied, Denied) and "confirmed fenced" in denied.reason
            await renamed.store.adopt()
        await (await c.boot("other", boot="boot-2", former_names=("old", "unknown"))).must_take("a")

    play(cluster, scenario)


@ALL
def test_a_proven_boot_frees_the_leases_of_the_one_before(cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        before = await c.boot("node-1", boot="boot-1")
        await before.must_take("a", "b")
        await gone(c, before)
        after = await c.boot("node-1", boot="boot-2", session="s2", after=() if c.kind == "sqlite" else ("boot-1",))
        await after.must_take("a")
        assert [str(lease.resource) for lease in await after.store.forget_old_boots()] == ["b"]

    play(cluster, scenario)


@ALL
def test_a_node_is_retired_only_when_it_is_gone_and_silent(cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        old, me = await c.boot("node-1"), await c.boot("node-2")
        for node in (old, me):
            await node.store.publish(frozenset({"a"}), "p")
        await old.must_take("a")
        refusals = {"node-2": "cannot retire itself", "node-7": "knows no node"}
        for name, why in (refusals | ({} if c.kind == "sqlite" else {"node-1": "is live"})).items():
            with pytest.raises(EnforcerError, match=why):
                await me.store.retire(name)
        await gone(c, old)
        with pytest.raises(EnforcerError, match="may still write") as refused:
            await me.store.retire("node-1")
        assert refused.value.hint == "enforcer fence confirm node-1 --boot-id boot-of-node-1"
        await me.store.fence_confirm("node-1", "boot-of-node-1", "the test")
        await me.store.retire("node-1")
        assert await names(me) == {"node-2"} and "node-1" not in await names(await c.boot("node-3"))
        assert read(next(r.luns for r in await me.store.nodes() if r.holder == me.holder)).luns == {"a"}

    play(cluster, scenario)


@ALL
@pytest.mark.parametrize("case", ["proven", "unproven", "with a lease", "still renewed"])
def test_a_former_name_is_retired_only_on_proof(cluster: Cluster, case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(former_names, "SLACK_S", -1e6)  # a session of the boot before would have run out

    async def scenario(c: Cluster) -> None:
        old = await c.boot("old", boot="boot-1" if (c.kind, case) != ("sqlite", "still renewed") else "boot-2")
        await old.store.publish(frozenset({"local", "leased"}), "p")
        if case == "with a lease":
            await old.must_take("leased")
        if case != "still renewed":
            await gone(c, old)
        new = await c.boot("new", boot="boot-2")
        await new.store.publish(frozenset({"local"}), "p")
        former = FormerNames(
            {("old", "boot-0" if case == "unproven" else "boot-1")}, new.holder, new.store, print, since_ns=boot_ns()
        )
        records = [record for record in await new.store.nodes() if record.holder.node != "new"]
        seen = {lun for record in await former.others(records, new.store) for lun in read(record.luns).luns}
        assert seen == {"proven": set(), "with a lease": {"leased"}}.get(case, {"local", "leased"})
        assert ("old" in await names(new)) == (case != "proven")

    play(cluster, scenario)
