# SPDX-License-Identifier: GPL-2.0-or-later
"""Whole nodes on each real store see a disk that no rule names. One of them is fenced, or leaves."""

from __future__ import annotations

import asyncio
import errno
import json
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest
from lab_cluster import Cluster
from lab_day import ROOT, answer
from lab_waiting import LONG_S
from released_versions import V0_5, unpacked
from test_peer_states import LUN, Whole, stack  # noqa: F401, a fixture

from enforcer.cli.planning import this_node
from enforcer.policy import parse
from enforcer.policy.engine import PolicyFacts, decide_guard
from tools.lab import pace

pytestmark = pytest.mark.thorough
SOAK = pytest.mark.soak
OTHER_STORES = [pytest.param(kind, marks=SOAK) for kind in ("etcd", "sanlock", "external")]


class Machine(Whole):
    """It has no rule."""

    def __init__(self, cluster: Cluster, number: int, place: Path, running: ExitStack) -> None:
        super().__init__(cluster, number, place)
        self._cluster = cluster
        self._number = number
        self._running = running
        (self.place / "policy.d/10-san.toml").write_text("")
        if cluster.kind in ("etcd", "kubernetes"):
            with (self.place / "enforcer.toml").open("a") as settings:
                settings.write('ttl = "4s"\n')

    def boot(self, boot_id: str = "first", code: Path = ROOT) -> Machine:
        self.boot_id = f"{boot_id}-of-{self.name}"
        shutil.rmtree(self.place / "run", ignore_errors=True)
        (self.place / "boot-id").write_text(self.boot_id)
        if self._cluster.kind == "kubernetes":
            self._cluster.taint(self.name, tainted=False)
        self.start(self._running, code)
        self.until(lambda: isinstance(self.findings(), list) and self.listed(self.name).get("luns"), "its record")
        return self

    def power_off(self) -> None:
        self.process.kill()
        self.process.wait()
        if self._cluster.disk is not None:
            asyncio.run(self._cluster.disk.leave(self._number))

    def until(self, holds, what: str) -> None:
        try:
            pace.until(LONG_S, holds, f"{what} on {self.name}", every_s=0.2)
        except pace.TooLate as late:
            late.add_note((self.place / "errors").read_text())
            raise

    def listed(self, node: str) -> dict:
        nodes = json.loads(self.ask("typed", "node", "list", "--json") or "{}").get("nodes", ())
        return max((each for each in nodes if each["node"] == node), key=lambda each: each["live"], default={})

    def refuses(self) -> bool:
        """Tell whether it refuses the disk for want of a rule."""
        return ("lun-without-rule", LUN) in self.findings() and self.ask("mount") == errno.EBUSY

    def fence(self, other: Machine) -> None:
        self.until(lambda: not self.listed(other.name)["live"], "the end of the other session")
        assert self.refuses(), "silence is not enough"
        assert self.ask("typed", "fence", "confirm", other.name, "--boot-id", other.boot_id)

    def mounts_under_a_lease(self) -> None:
        self.until(lambda: self.ask("mount") == 0, "a mount")
        assert self.listed(self.name)["leases"] == 1


@pytest.mark.parametrize("cluster", [pytest.param("kubernetes", marks=SOAK), *OTHER_STORES], indirect=True)
def test_a_disk_that_both_refuse_is_leased_while_the_other_node_is_fenced(cluster, stack, tmp_path):  # noqa: F811, a fixture
    one, two = (Machine(cluster, number, tmp_path, stack).boot() for number in (1, 2))
    for node in (one, two):
        node.until(node.refuses, "a refusal")
    one.until(lambda: two.name not in [x for code, x in one.findings() if code.startswith("peer-")], "an equal peer")
    two.power_off()
    one.fence(two)
    one.mounts_under_a_lease()
    one.until(lambda: ("lun-without-rule", LUN) not in one.findings(), "the end of the finding")
    assert answer("who", socket=one.socket)["devices"][0]["only_fenced"]
    looked = this_node.scan(one.socket, one.place / "root")
    (device,) = looked.devices
    assert (
        "only fenced"
        in decide_guard(
            parse.load([one.place / "policy.d"]), device, PolicyFacts(looked.judged[str(device.dev)])
        ).reason
    )

    two.boot("second")
    assert two.ask("mount") == errno.EBUSY
    one.ask("umount")
    for node in (one, two):
        node.until(node.refuses, "a refusal")


@pytest.mark.parametrize("cluster", OTHER_STORES, indirect=True)
def test_a_disk_stays_refused_that_a_fenced_node_would_mount_unasked_at_boot(cluster, stack, tmp_path):  # noqa: F811, a fixture
    dead = Machine(cluster, 2, tmp_path, stack)
    dead.write_policy("off")  # without a rule, its very first record would still call the disk guarded
    dead.boot().power_off()
    taker = Machine(cluster, 1, tmp_path, stack).boot()
    taker.until(taker.refuses, "a refusal")
    taker.fence(dead)
    limit = pace.Limit(3)  # ten rounds
    while not limit.over():
        assert taker.refuses()
    taker.ask("typed", "node", "retire", dead.name)
    taker.until(lambda: taker.ask("mount") == 0, "a mount")


@pytest.mark.parametrize("cluster", ["kubernetes"], indirect=True)
@pytest.mark.parametrize("version", ["today's", pytest.param("0.5.0", marks=SOAK)])
def test_the_disk_of_a_dead_node_follows_its_taint_and_its_records_end_with_its_node(cluster, stack, tmp_path, version):  # noqa: F811, a fixture
    dead = Machine(cluster, 2, tmp_path, stack).boot(code=unpacked(V0_5, tmp_path) if version == "0.5.0" else ROOT)
    assert dead.ask("mount") == 0
    dead.power_off()
    taker = Machine(cluster, 1, tmp_path, stack).boot()
    taker.until(taker.refuses, "a refusal")
    cluster.taint(dead.name)
    taker.mounts_under_a_lease()

    cluster.admin("DELETE", f"/api/v1/nodes/{dead.name}")
    taker.until(lambda: "node-2 is retired" in (taker.place / "log/audit.jsonl").read_text(), "the retirement")
    assert not taker.listed(dead.name)
    taker.until(lambda: not answer("who", socket=taker.socket)["devices"][0]["seen_by"], "a disk of its own")
    assert taker.listed(taker.name)["leases"] == 1
    taker.ask("end_use")
    taker.until(lambda: not taker.listed(taker.name)["leases"], "the release")
    assert taker.ask("mount") == 0


@SOAK
@pytest.mark.parametrize("cluster", ["kubernetes"], indirect=True)
@pytest.mark.parametrize("version", ["today's", "0.5.0"])
@pytest.mark.parametrize("has_rule", [False, True], ids=["in the way", "in nobody's way"])
def test_a_drained_node_is_retired_and_one_with_a_mount_is_not(cluster, stack, tmp_path, version, has_rule):  # noqa: F811, a fixture
    code = unpacked(V0_5, tmp_path) if version == "0.5.0" else ROOT
    busy, drained, taker = (Machine(cluster, number, tmp_path, stack) for number in (3, 2, 1))
    for node in (busy, drained, taker) if has_rule else ():
        node.write_policy("enforce")
    busy.boot(code=code).until(lambda: busy.ask("mount") == 0, "a mount")
    for node in (drained.boot(code=code), taker.boot()):
        node.until(lambda node=node: node.ask("mount") == errno.EBUSY, "a refusal")
    busy.until(lambda: busy.listed(busy.name)["leases"], "its lease")
    for node in (busy, drained):
        node.power_off()
        cluster.admin("DELETE", f"/api/v1/nodes/{node.name}")
    taker.until(lambda: not taker.listed(drained.name), "the retirement")
    assert taker.listed(busy.name) and taker.ask("mount") == errno.EBUSY

    taker.ask("typed", "fence", "confirm", busy.name, "--boot-id", busy.boot_id)
    taker.until(lambda: not taker.listed(busy.name) and taker.ask("mount") == 0, "a mount")
