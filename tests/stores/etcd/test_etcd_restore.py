# SPDX-License-Identifier: GPL-2.0-or-later
"""A real etcd is put back in every way. It is stopped, rebuilt from what the nodes use, and believed again."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

import lab_asking
import pytest
from lab_cluster import until
from lab_late import kept_back

from enforcer.linux.files import file_lock
from enforcer.model.disks.resource import ResourceId
from enforcer.model.guarantee import FencingTiers
from enforcer.model.lease import Claim, Denied, Granted, Holder, Lease
from enforcer.stores.etcd import joining, rebuild, verifying_client
from enforcer.stores.etcd.connection.api import Etcd, delete_prefix
from enforcer.stores.etcd.connection.client import EtcdClient
from enforcer.stores.etcd.session import EtcdSession
from enforcer.stores.etcd.verifying_client import VerifyingClient
from enforcer.stores.rebuilding import RebuildReport
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError, LeaseLost, StoreStopped
from tools.lab.servers.backups import WAYS, Backup
from tools.lab.servers.etcd import EtcdServer
from tools.rig.stores import make_etcd_store

pytestmark = pytest.mark.thorough
NAMES = ("node-1", "node-2", "node-3")


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[EtcdServer]:
    monkeypatch.setattr(joining, "ROUND_S", 0.0)
    monkeypatch.setattr(rebuild, "SLACK_S", -1e6)  # the tests say when each node has had its round
    for module in (joining, rebuild):
        monkeypatch.setattr(module, "CALL_S", 30.0)
    made = EtcdServer(tmp_path, election_ms=200)
    made.start()
    yield made
    made.stop()


@dataclass
class Node(lab_asking.Node):
    """A store and a session as daemon and keeper have them."""

    session: EtcdSession
    uses: list[Lease] = field(default_factory=list)

    @classmethod
    def of(cls, server: EtcdServer, name: str) -> Node:
        me = Holder(name, f"boot-of-{name}", "s", ())
        keeper, daemon = (
            VerifyingClient(EtcdClient([server.url], per_try_s=10), server.workdir / name, "san", name, grants=grants)
            for grants in (False, True)
        )
        session = EtcdSession(keeper, "san", me, ttl_s=3600, tiers=FencingTiers(), former_names=())
        return cls(me, make_etcd_store(daemon, "san", me, session=lambda: session.facts, ttl_s=3600), session)

    async def round(self) -> str:
        """Return what is wrong with the store."""

        async def gather() -> RebuildReport:
            return RebuildReport(tuple(self.uses), dict.fromkeys(NAMES, frozenset("abc")))

        try:
            await self.store.take_snapshot()
        except StoreStopped as error:
            if not await self.store.rebuilder().report(gather):
                return str(error)
        await self.session.open()
        await self.store.publish(frozenset("abc"), "p")
        return ""


async def join(*nodes: Node) -> None:
    async def joined() -> bool:
        return not any([await node.round() or node.store.join_wait_reason for node in nodes])

    await until(joined)


async def refusal(node: Node, lun: str, budget_s: float = 30) -> Denied:
    denied = await node.take(lun, budget_s=budget_s)
    assert isinstance(denied, Denied), denied
    return denied


@pytest.mark.parametrize("way", WAYS)
def test_a_restored_etcd_is_stopped_and_rebuilt_from_what_the_nodes_use(server: EtcdServer, way: str) -> None:
    async def scenario() -> None:
        away, holder, third = nodes = [Node.of(server, name) for name in NAMES]
        await join(*nodes)
        given_back = await holder.must_take("b")
        backup = Backup(server, way)
        await holder.give(given_back.token, "b")
        held = await holder.must_take("a")
        holder.uses += held.leases
        backup.restore()

        assert ("another etcd cluster" if "new cluster" in way else "went back in time") in await holder.round()
        assert "enforcer store rebuild" in (await refusal(away, "a")).remedy
        for node in (away, third):
            assert await node.round()
        done = await away.store.rebuilder().rebuild(force=False)
        assert (done.reported, done.stranded) == ({"node-1": 0, "node-2": 1, "node-3": 0}, ())

        await join(*nodes)
        assert [each.lease for each in (await refusal(away, "a")).blocking] == list(held.leases)
        assert (await away.must_take("b")).token > held.token
        assert await Node.of(server, "node-2").round() == "", "a daemon that starts now believes it"
        assert await holder.store.adopt() == held.leases
        await holder.give(held.token, "a")
        taken = await away.must_take("a")
        assert [each.lease.token for each in await third.store.leases("a")] == [taken.token]
        await away.give(taken.token, "a")

    asyncio.run(scenario())


@pytest.mark.parametrize("way", ["snapshot with bumped revision", "snapshot as a new cluster", "emptied"])
def test_an_unreported_node_keeps_its_luns_until_it_reports_or_is_fenced_and_stops_none(server: EtcdServer, way: str):
    async def scenario() -> None:
        there, sleeper, dead = nodes = [Node.of(server, name) for name in NAMES]
        await join(*nodes)
        backup = Backup(server, way)
        sleeper.uses += (await sleeper.must_take("a/p1")).leases
        await there.round()  # it only sees the grant
        backup.restore()
        assert await there.round()
        done = await there.store.rebuilder().rebuild(force=False)
        assert len(done.stranded) == 6
        await there.round()
        assert "node-2 could see this LUN, and has not reported" in (await refusal(there, "b")).reason

        unheard = done.stranded[0].holder.boot_id
        await there.store.fence_confirm(dead.holder.node, unheard, "the test", force=True)  # its session is long
        assert [each.lease.holder.node for each in (await refusal(there, "b")).blocking] == ["node-2"]
        await join(sleeper, there)
        await there.must_take("b", "a/p2")
        assert [each.lease for each in (await refusal(there, "a/p1")).blocking] == sleeper.uses

        dead.uses.append(replace(sleeper.uses[0], holder=dead.holder, resource=ResourceId("c")))
        with pytest.raises(LeaseLost, match="confirmed fenced"):  # it comes back without a reboot
            await dead.round()
        assert await there.store.leases("c") == ()

    asyncio.run(scenario())


def test_a_node_that_joins_waits_for_a_live_one_but_not_with_what_it_uses_already(server: EtcdServer) -> None:
    async def scenario() -> None:
        live, joiner = Node.of(server, "node-1"), Node.of(server, "node-2")
        await join(live)
        for _ in range(2):
            await joiner.round()
        used = await joiner.store.acquire(frozenset({Claim(ResourceId("b"), in_use=True)}), {}, budget_s=30)
        assert isinstance(used, Granted) and "for node-1 to confirm" in joiner.store.join_wait_reason
        waiting = asyncio.create_task(joiner.take("a"))
        assert not (await asyncio.wait({waiting}, timeout=1))[0]
        await live.round()
        assert isinstance(await waiting, Granted)

    asyncio.run(scenario())


@pytest.mark.parametrize(("in_use", "reason"), [(False, "for node-1 to confirm"), (True, "did not answer")])
def test_a_timeout_is_put_down_to_the_join_only_if_the_request_needs_it(
    server: EtcdServer, monkeypatch: pytest.MonkeyPatch, in_use: bool, reason: str
) -> None:
    async def scenario() -> None:
        live, joiner = Node.of(server, "node-1"), Node.of(server, "node-2")
        await join(live)
        monkeypatch.setattr(joining, "ROUND_S", 3600.0)  # its last read stays recent
        for _ in range(2):
            await joiner.round()
        denied = await joiner.store.acquire(frozenset({Claim(ResourceId("b"), in_use=in_use)}), {}, budget_s=0)
        assert isinstance(denied, Denied) and reason in denied.reason and denied.waited_to_join is not in_use

    asyncio.run(scenario())


@pytest.mark.parametrize("sign", ["silence", "new session"])
def test_a_node_that_was_away_grants_nothing_from_a_restored_copy(server: EtcdServer, monkeypatch, sign: str) -> None:
    """It has seen nothing that the copy lacks. A paused machine notices its absence only by its session."""

    async def scenario() -> None:
        away, holder = (Node.of(server, name) for name in NAMES[:2])
        await join(away, holder)
        backup = Backup(server, "snapshot with bumped revision")
        await holder.must_take("a")
        backup.restore()
        if sign == "silence":
            monkeypatch.setattr(joining, "boot_ns", lambda: boot_ns() + 2000 * 10**9)  # over half of the ttl
        else:
            await away.session.end()
            await away.session.open()
        await refusal(away, "a", budget_s=1)
        assert await away.round() == "" and "for node-2 to confirm" in away.store.join_wait_reason
        assert "went back in time" in await holder.round()
        assert "enforcer store rebuild" in (await refusal(away, "a")).remedy

    asyncio.run(scenario())


def test_the_keeper_notices_a_bumped_restore_without_the_daemon(server: EtcdServer, monkeypatch) -> None:
    monkeypatch.setattr(verifying_client, "SAVE_S", 0.0)

    async def scenario() -> None:
        node = Node.of(server, "node-1")
        await join(node)
        backup = Backup(server, "snapshot with bumped revision")
        await node.must_take("a")

        async def keeper_knows() -> bool:
            await node.round()
            return bool(node.session._etcd.client.known.grant_key)

        await until(keeper_knows)
        backup.restore()
        with pytest.raises(StoreStopped, match="it has lost a grant"):
            await node.session.renew(budget_s=30)

    asyncio.run(scenario())


def test_deleted_keys_and_a_second_restore_of_the_same_backup_are_noticed(server: EtcdServer) -> None:
    async def scenario() -> None:
        node = Node.of(server, "node-1")
        await join(node)
        backup = Backup(server, "snapshot with bumped revision")
        node.uses += (await node.must_take("name:job")).leases
        await Etcd(EtcdClient([server.url], per_try_s=10)).write([], [delete_prefix("/enforcer/")], budget_s=30)
        epochs = []
        for lose in (lambda: None, backup.restore):
            lose()
            assert "went back in time" in await node.round()
            epochs.append((await node.store.rebuilder().rebuild(force=False)).epoch)
            await node.round()
            assert [each.lease for each in await node.store.leases("name:job")] == node.uses
        assert epochs[0] < epochs[1]

    asyncio.run(scenario())


def test_a_stranger_stops_nothing_and_a_stop_ends_no_session_of_a_node_that_has_not_noticed(server: EtcdServer) -> None:
    async def scenario() -> None:
        node = Node.of(server, "node-1")
        await join(node)
        with pytest.raises(EnforcerError, match="is not stopped"):
            await node.store.rebuilder().rebuild(force=False)
        (server.workdir / "node-2").mkdir()
        (server.workdir / "node-2/etcd-cluster.json").write_text('{"san": {"id": "17", "revision": 3, "set_back": 0}}')
        stranger = Node.of(server, "node-2")
        assert "another etcd cluster" in await stranger.round() and await node.round() == ""
        await Node.of(server, "node-3").round()
        (server.workdir / "node-3/etcd-cluster.json").write_text('{"san": {"id": "17", "revision": 3, "set_back": 0}}')
        with contextlib.suppress(StoreStopped):
            await Node.of(server, "node-3").session.open()
        assert "the lease store is stopped: node-3 found" in await node.round()
        await node.session.renew(budget_s=30)

    asyncio.run(scenario())


def test_a_node_stops_a_restored_etcd_even_if_it_cannot_write_that_down(server: EtcdServer, monkeypatch) -> None:
    monkeypatch.setattr(verifying_client, "LOCK_S", 0.0)

    async def scenario() -> None:
        away, holder = nodes = [Node.of(server, name) for name in NAMES[:2]]
        await join(*nodes)
        backup = Backup(server, WAYS[0])
        await holder.must_take("a")
        backup.restore()
        with file_lock.locked(server.workdir / NAMES[1] / verifying_client.LOCK, 60):
            assert "went back in time" in await holder.round()
            assert "the lease store is stopped" in (await refusal(away, "a")).reason

    asyncio.run(scenario())


def test_a_report_that_arrives_late_takes_no_lease_that_was_granted_since(server: EtcdServer) -> None:
    async def scenario() -> None:
        away, *others = nodes = [Node.of(server, name) for name in NAMES]
        await join(*nodes)
        await others[0].store.rebuilder().rebuild(force=True)
        for node in others:
            await node.round()
        deliver = await kept_back(away, away.round())
        await join(*nodes)
        granted = await away.must_take("a")
        await deliver()
        assert tuple(each.lease for each in await away.store.leases("a")) == granted.leases

    asyncio.run(scenario())
