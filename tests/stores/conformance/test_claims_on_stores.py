# SPDX-License-Identifier: GPL-2.0-or-later
"""Two whole nodes without a rule on each real store. The first has the LUN for itself until the second comes."""

import json

import pytest
from lab_day import ROOT, answer
from lab_waiting import LONG_S
from released_versions import V0_6, unpacked
from test_peer_states import LUN, Whole, stack  # noqa: F401, a fixture

from tools.lab import pace

pytestmark = pytest.mark.thorough


@pytest.fixture(scope="module", params=["today", "0.6.0"])
def code(request, tmp_path_factory):
    return ROOT if request.param == "today" else unpacked(V0_6, tmp_path_factory.mktemp("released"))


def start(node, programs, code):
    node.start(programs, code)
    pace.until(LONG_S, lambda: isinstance(node.findings(), list), f"the daemon of {node.name}", every_s=0.1)


def holders(node):
    return [each["holder"]["node"] for each in json.loads(node.ask("typed", "who", "--json"))["leases"]]


@pytest.mark.parametrize("cluster", ["etcd", "kubernetes", "sanlock", "external"], indirect=True)
# It names the imported fixture again.
def test_a_private_lun_needs_no_lease_and_gets_one_before_a_second_node_may_mount_it(cluster, stack, code, tmp_path):  # noqa: F811
    one, two = (Whole(cluster, number, tmp_path) for number in (1, 2))
    for node in (one, two):
        (node.place / "policy.d/10-san.toml").write_text('[defaults]\nmulti_attached = "lease"\n')
    start(one, stack, code)
    pace.until(LONG_S, lambda: not answer("status", socket=one.socket)["guarded"]["enforce"], "an open LUN")
    pace.until(LONG_S, lambda: one.ask("mount") == 0, "a mount on node-1", every_s=0.3)
    assert holders(one) == []

    def is_leased():
        assert two.ask("mount"), "both nodes have mounted it"
        return holders(one) == ["node-1"]

    start(two, stack, ROOT)
    pace.until(LONG_S, is_leased, f"the lease of node-1 on {LUN}", every_s=0.1)
    one.ask("umount")
    pace.until(LONG_S, lambda: two.ask("mount") == 0, "a mount on node-2", every_s=0.3)
    assert one.ask("mount") and holders(two) == ["node-2"]
