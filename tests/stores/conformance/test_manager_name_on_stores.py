# SPDX-License-Identifier: GPL-2.0-or-later
"""Each real store keeps a boot's name in Pacemaker after that boot has died, and a node of 0.6.0 runs beside it."""

import asyncio
from dataclasses import replace

import pytest
from lab_day import ROOT
from released_versions import V0_6, unpacked
from test_peer_states import Whole, stack  # noqa: F401, a fixture

from enforcer.cluster.own_manager_name import OwnManagerName
from enforcer.model.manager_names import ManagerNames

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("cluster", ["etcd", "kubernetes", "sanlock", "external"], indirect=True)
# It names the imported fixture again.
def test_the_name_outlasts_its_boot(cluster, stack, tmp_path):  # noqa: F811
    cluster = replace(cluster, cluster=cluster.cluster.replace("/", "-"))
    one, two = (Whole(cluster, number, tmp_path) for number in (1, 2))
    (one.place / "run").mkdir()
    before = OwnManagerName(one.place / "run", "boot-of-node-1", lambda: None)  # of a daemon that has heard Pacemaker
    before.on_manager_answer("node-1.example.com")
    before.entry()
    one.start(stack, ROOT)
    two.start(stack, unpacked(V0_6, tmp_path))
    for node in one, two:
        node.comes_to_find()
    one.process.kill()
    one.process.wait()

    async def records():
        try:
            return await (await cluster.boot("node-3")).store.nodes()
        finally:
            await cluster.close()

    names = ManagerNames()
    names.update(asyncio.run(records()))
    assert [names.nodes(name) for name in ("node-1.example.com", "node-1", "node-2")] == [["node-1"], [], ["node-2"]]
