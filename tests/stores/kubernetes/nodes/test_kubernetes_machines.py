# SPDX-License-Identifier: GPL-2.0-or-later
"""A name passes from one machine to another. Taint, session and label each stay with their own machine."""

from __future__ import annotations

import asyncio
import math
from contextlib import ExitStack, nullcontext

import pytest
from lab_asking import play
from lab_block_nodes import released_node
from lab_cluster import until
from lab_kubernetes import refused, until_gone
from released_versions import V0_5
from test_kubernetes_label import NODE, SHIPPED, labels

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.kubernetes.labelling import NodeLabeller
from enforcer.daemon.kubernetes.own_boot import OwnBoot
from enforcer.keeper import duties
from enforcer.policy.rules import as_audit_only
from enforcer.settings import PathSettings, Settings
from enforcer.stores.kubernetes import session as kubernetes_session
from enforcer.stores.kubernetes.connection.api import ROOT
from enforcer.stores.kubernetes.nodes.node_label import LABEL
from enforcer.util.errors import BadConfiguration, LeaseLost, StoreUnavailable
from tools.lab import pace
from tools.lab.kubernetes.node import Node

BOOT = "boot-of-node-1"


async def pair(c, system_uuid="first", reported=BOOT, ttl_s=1):
    """node-1 holds the LUN a."""
    c.register("node-1", reported, system_uuid)
    two, c.ttl_s = await c.boot("node-2"), ttl_s
    one = await c.boot("node-1")
    await one.must_take("a")
    return one, two


def labelling(node, policy=SHIPPED):
    boot = OwnBoot(node.store.api, node.holder, lambda: node.session.facts is not None)
    return NodeLabeller(node.store.api, node.holder.node, CurrentPolicy(policy), pinned=True, boot=boot)


@pytest.mark.parametrize("last_renewal", ["before the replacement", "after it", "by a new keeper"])
def test_only_the_taint_of_its_own_machine_fences_a_boot(kubernetes, last_renewal):
    async def scenario(c):
        one, two = await pair(c)
        c.admin("DELETE", NODE)
        c.register("node-1", "spare-boot", "spare")
        if last_renewal == "after it":
            await one.session.renew(budget_s=30)
        elif last_renewal == "by a new keeper":
            await c.boot("node-1")
        c.taint("node-1")
        await until_gone(two, "a")
        assert refused(await two.take("a")).startswith("stranded")
        assert await two.store.fences() == {}
        c.register("node-1", "its-next-boot", "FIRST")
        await two.must_take("a")

    play(kubernetes, scenario)


@pytest.mark.parametrize(
    ("before", "reported", "after"),
    [("", BOOT, "first"), ("first", BOOT, ""), ("another", "its-boot", "first")],
    ids=["the session has none", "the Node has none", "the Node has never had this boot"],
)
def test_a_taint_counts_unless_both_uuids_are_known(kubernetes, before, reported, after):
    async def scenario(c):
        _, two = await pair(c, before, reported)
        c.register("node-1", "its-next-boot", after)
        c.taint("node-1")
        await until_gone(two, "a")
        await two.must_take("a")

    play(kubernetes, scenario)


def test_a_successor_of_0_5_does_not_inherit_the_uuid_and_is_fenced_by_its_taint(kubernetes):
    async def scenario(c):
        c.register("node-1", "boot-0", "first")
        two, c.ttl_s = await c.boot("node-2"), 1
        await c.boot("node-1", boot="boot-0")
        c.register("node-1", BOOT, "second")
        async with released_node(c, "node-1", 1, V0_5) as old:
            assert await old("take", "a", "EX") == ""
        c.taint("node-1")
        await until_gone(two, "a")
        await two.must_take("a")

    play(kubernetes, scenario)


def test_no_other_node_can_change_the_machine_of_a_session(kubernetes):
    async def scenario(c):
        await pair(c)
        path, identity = f"{ROOT}/nodesessions/node-1", c.plane.kubelet_identity("node-2")
        found = c.admin("GET", path)
        assert found["spec"].pop("machine") == {BOOT: "first"}
        status, answer = c.plane.call("PUT", path, found, identity)
        assert status == 422 and "renews only its own session" in answer["message"]

    play(kubernetes, scenario)


def test_a_replacement_tries_again_only_while_it_has_the_node(kubernetes, monkeypatch):
    monkeypatch.setattr(kubernetes_session, "POLL_S", 0)

    async def scenario(c):
        one, _ = await pair(c, ttl_s=600)
        spare = await c.boot("node-1", boot="spare-boot", after=(), opens=False)

        async def renew_first(_method, _path, _payload, send):
            await one.session.renew(budget_s=30)
            return await send()

        c.wire(spare).fate = renew_first
        for reported in ("spare-boot", BOOT):  # both kubelets run
            c.register("node-1", reported)
            with pytest.raises(StoreUnavailable, match="joins when that machine has stopped"):
                await spare.session.open()
        now_ns = kubernetes_session.boot_ns
        monkeypatch.setattr(kubernetes_session, "boot_ns", lambda: now_ns() + 600 * 10**9)
        with pytest.raises(BadConfiguration, match="two nodes use the name"):
            await spare.session.open()

    play(kubernetes, scenario)


@pytest.mark.soak
def test_a_replacement_waits_without_the_label_and_joins_without_the_leases_of_its_namesake(
    kubernetes, tmp_path_factory
):
    """Whole nodes. The new kubelet takes the Node over, with the label that the old machine has set."""
    place = tmp_path_factory.mktemp("n")
    with ExitStack() as stack:
        old, new = (stack.enter_context(Node(kubernetes.plane, "node-1", place / x, ttl_s=8)) for x in "ab")
        old.boot().attach(1)
        assert old.mount(1, within_s=120) == ""
        pace.until(60, lambda: LABEL in labels(kubernetes), "no label")
        new.boot().attach(1)
        pace.until(60, lambda: "joins when that machine has stopped" in new.log.read_text(), new.log.read_text)
        pace.until(60, lambda: LABEL not in labels(kubernetes), "the label stays")
        assert not new.ended("keeper")
        old.power_off()
        new.attach(2)
        assert new.mount(2, within_s=120) == ""
        pace.until(60, lambda: LABEL in labels(kubernetes), "no label")
        assert f"fence confirm node-1 --boot-id {old.boot_id}" in new.mount(1)


@pytest.mark.parametrize("has_just_booted", [True, False])
def test_a_keeper_without_the_node_waits_for_its_kubelet_only_after_a_boot(
    kubernetes, tmp_path, monkeypatch, has_just_booted
):
    async def taken(_self):
        tries.append(None)
        raise BadConfiguration("two nodes use the name")

    async def scenario():
        paths = PathSettings(run_dir=str(tmp_path), state_dir=str(tmp_path), bpffs=str(tmp_path / "pins"))
        chosen = Settings(store=kubernetes.access_of("node-1"), paths=paths)
        keeper = duties.Keeper(chosen, root=tmp_path, watches=False)
        running = asyncio.create_task(keeper.run())
        await until(lambda: asyncio.sleep(0, running.done() or len(tries) > 1))
        keeper.stop()
        await running

    tries = []
    monkeypatch.setattr(kubernetes_session.KubernetesSession, "open", taken)
    monkeypatch.setattr(duties, "_KUBELET_S", math.inf if has_just_booted else 0)
    with nullcontext() if has_just_booted else pytest.raises(BadConfiguration):
        asyncio.run(scenario())


@pytest.mark.parametrize("enforces", [True, False])
def test_a_daemon_leaves_the_node_of_another_boot_alone(kubernetes, enforces):
    async def scenario(c):
        one, _ = await pair(c, reported="spare-boot")
        c.admin("PATCH", NODE, {"metadata": {"labels": {LABEL: None if enforces else "true"}}})
        keeps = labelling(one, SHIPPED if enforces else as_audit_only(SHIPPED))
        await keeps.run_once()
        assert (LABEL in labels(c)) != enforces
        c.register("node-1", BOOT)
        await keeps.run_once()
        assert (LABEL in labels(c)) == enforces

    play(kubernetes, scenario)


def test_a_node_that_changes_hands_between_the_read_and_the_write_gets_no_label(kubernetes):
    async def scenario(c):
        one, _ = await pair(c)

        async def replace_first(method, _path, _payload, send):
            if method == "PATCH":
                c.register("node-1", "spare-boot")
            return await send()

        c.wire(one).fate = replace_first
        await labelling(one).run_once()
        assert LABEL not in labels(c)

    play(kubernetes, scenario)


def test_the_label_stays_over_a_reboot(kubernetes):
    """A kubelet that starts without it rejects the pods that select it."""

    async def scenario(c):
        one, _ = await pair(c, ttl_s=600)
        await labelling(one).run_once()
        c.register("node-1", "boot-2", "first")
        keeps = labelling(await c.boot("node-1", boot="boot-2", after=(BOOT,), opens=False))
        for _ in range(2):
            await keeps.run_once()
            assert LABEL in labels(c)

    play(kubernetes, scenario)


def test_a_fenced_boot_that_returns_loses_the_label_until_its_reboot(kubernetes):
    async def scenario(c):
        one, two = await pair(c)
        keeps = labelling(one)
        await keeps.run_once()
        c.taint("node-1")
        await until_gone(two, "a")
        await two.must_take("a")
        c.taint("node-1", tainted=False)
        with pytest.raises(LeaseLost):
            await one.session.renew(budget_s=30)
        for daemon in (keeps, labelling(one)):
            await daemon.run_once()
            assert LABEL not in labels(c)
        await labelling(await c.boot("node-1", boot="boot-2", after=(BOOT,))).run_once()
        assert LABEL in labels(c), "before its kubelet starts"

    play(kubernetes, scenario)
