# SPDX-License-Identifier: GPL-2.0-or-later
"""New kernel programs take over from pinned ones. No open gets through meanwhile, and no use is forgotten."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from enforcer.kernel import abi
from tools.lab import variants
from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.machines.vm import Node
from tools.lab.uses import ways

SETTINGS = "/etc/enforcer/enforcer.toml"
DAEMON = f"{sys.executable} -m enforcer.daemon.main"


@pytest.fixture
def node(cluster: Cluster, one: Node, two: Node) -> Iterator[Node]:
    """node-1, which protects itself from its next start on. node-2 has the ext4 LUN mounted."""
    two.run(f"mount {two.device(cluster.ext4)} {ways.MOUNT_POINT}", check=True)
    one.run(f"sed -i /^protect/d {SETTINGS}", check=True)
    ways.bring(one, ways.build(cluster.lab.workdir, "prober"))
    yield one
    cluster.anew()


@contextmanager
def in_use_and_probed(cluster: Cluster, node: Node) -> Iterator[None]:
    """One LUN is mounted meanwhile, and a program tries all the time to open that of the other node."""
    own = node.device(cluster.xfs)
    node.run(f"mount {own} {ways.MOUNT_POINT}", check=True)
    before = cluster.state_of(node, own)
    prober = node.spawn(f"exec /run/prober {node.device(cluster.ext4)}")
    yield
    prober.kill("TERM")
    assert prober.wait(60) == 0
    refused, opened, seconds, most = map(float, prober.output().split())
    print(f"{refused:.0f} opens refused in {seconds:.0f} s, up to {most:.0f} a second")  # fewer while a daemon is asked
    assert opened == 0 and refused > 1000
    after = cluster.state_of(node, own)
    assert (after["state"], after["token"], after["uses"]) == ("live", before["token"], 1)
    assert cluster.state_of(node, node.device(cluster.ext4))["uses"] == 0
    assert node.run("ls /sys/fs/bpf | grep enforcer").out.split() == ["enforcer"]
    node.run(f"touch {ways.MOUNT_POINT}/f && umount {ways.MOUNT_POINT}", check=True)
    cluster.wait_free(node, own)


@pytest.mark.parametrize("times", [2, pytest.param(20, marks=[pytest.mark.soak, pytest.mark.timeout(7200)])])
def test_no_open_succeeds_during_upgrades_and_restarts(cluster: Cluster, node: Node, times: int) -> None:
    with in_use_and_probed(cluster, node):
        for turn in range(times):
            variants.use(node, variants.another_version(turn // 2))
            cluster.stop_daemon(node)
            cluster.ready(node, 300, daemon=cluster.start_daemon(node))
    assert node.run("cat /run/enforcerd.log").out.count("have taken over") == times // 2


def test_the_programs_of_a_release_are_taken_over_and_can_take_over_again(
    cluster: Cluster, node: Node, tmp_path: Path
) -> None:
    source = variants.released_0_6(tmp_path)
    variants.detach(cluster, node)
    variants.start_released(cluster, node, source)
    with in_use_and_probed(cluster, node):
        cluster.stop_daemon(node)
        cluster.ready(node, 300, daemon=cluster.start_daemon(node))
    with in_use_and_probed(cluster, node):
        cluster.stop_daemon(node)
        variants.start_released(cluster, node, source)


SET_ABI = """
import sys
sys.path.insert(0, checkout)
from pathlib import Path
from enforcer.kernel.tables import open_pinned
tables = open_pinned(Path("/sys/fs/bpf/enforcer"))
tables.configure(abi=number)
del tables
"""


def test_a_gate_that_has_lost_a_link_is_replaced_unless_its_tables_are_newer(cluster: Cluster, node: Node) -> None:
    link = "/sys/fs/bpf/enforcer/links/check_remount"
    cluster.stop_daemon(node)
    node.run(f"rm {link}", check=True)
    node.py(SET_ABI, checkout=str(CHECKOUT), number=abi.ABI + 1)
    assert cluster.start_daemon(node).wait(120) == 5
    assert "newer version" in node.run("cat /run/enforcerd.log").out
    node.py(SET_ABI, checkout=str(CHECKOUT), number=13)
    assert cluster.start_daemon(node).wait(120) == 5
    assert "upgrade all nodes to 0.6.0 first" in node.run("cat /run/enforcerd.log").out
    node.py(SET_ABI, checkout=str(CHECKOUT), number=abi.ABI)
    cluster.ready(node, daemon=cluster.start_daemon(node))
    assert node.run(f"test -e {link}").ok
