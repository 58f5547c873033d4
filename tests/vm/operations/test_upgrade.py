# SPDX-License-Identifier: GPL-2.0-or-later
"""New kernel programs take over from pinned ones. No open gets through meanwhile, and no use is forgotten."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from enforcer.kernel import abi
from tools.lab import pace, variants, ways
from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.vm import Node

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


def run_released(cluster: Cluster, node: Node, tmp_path: Path) -> None:
    variants.detach(cluster, node)
    variants.start_released(cluster, node, variants.released(tmp_path))


def test_during_an_upgrade_a_group_is_used_by_one_node_at_a_time(vg, cluster, one, two, tmp_path) -> None:
    vg.make("x", "y")
    vg.works(one, "vgchange -qan vg")
    run_released(cluster, one, tmp_path)
    vg.works(two, "mount /dev/vg/y /run/m")
    assert "in use on node-2" in vg.refused(one, "vgchange -ay vg")
    vg.works(two, "umount /run/m")
    vg.wait_free()
    vg.works(one, "vgchange -qay vg && mount /dev/vg/x /run/m")
    said, marks = "vg is used by one node at a time, as during an upgrade: node-1", vg.marks()
    assert said in vg.refused(two, "lvcreate -an -Zn -L 1M vg")
    assert said in vg.refused(two, "mount /dev/vg/y /run/m")
    cluster.stop_daemon(one)
    cluster.ready(one, 300, daemon=cluster.start_daemon(one))
    refusal = vg.refused(two, "mount /dev/vg/y /run/m")
    assert said in refusal and not vg.writes(two, marks)
    vg.works(one, f"umount /run/m; {refusal.rpartition(': ')[2]}; mount /dev/vg/x /run/m")
    pace.until(30, lambda: all("extents" in lease for lease in vg.leases()), "node-1 keeps the whole disk")
    vg.works(two, "mount /dev/vg/y /run/m")


def test_the_programs_of_the_released_version_are_taken_over(
    cluster: Cluster, node: Node, two: Node, tmp_path: Path
) -> None:
    run_released(cluster, node, tmp_path)
    mixed = [{"version": "0.1.0", "nodes": ["node-1"]}]
    pace.until(30, lambda: cluster.ask(two, "status")["other_versions"] == mixed, "status hides the older node")
    with in_use_and_probed(cluster, node):
        cluster.stop_daemon(node, "KILL")
        cluster.ready(node, 300, daemon=cluster.start_daemon(node))
    pace.until(30, lambda: not cluster.ask(two, "status")["other_versions"], "status still shows an older node")


def test_an_upgrade_from_0_2_leases_an_older_export_and_gives_mounts_their_waiver(
    cluster: Cluster, node: Node, tmp_path: Path
) -> None:
    writable = f"{node.device(cluster.disk)}1"
    read_only = f"{node.device(cluster.disk)}2"
    exported = node.device(cluster.xfs)
    variants.detach(cluster, node)
    node.run(
        "modprobe target_core_iblock && mount -t configfs none /sys/kernel/config && cd /sys/kernel/config/target/core"
        f" && mkdir -p iblock_0/a && echo udev_path={exported} > iblock_0/a/control && echo 1 > iblock_0/a/enable",
        check=True,
    )
    variants.start_released(cluster, node, variants.released_0_2b(tmp_path))
    node.run(f"mkdir /run/a /run/b && mount {writable} /run/a && mount -o ro {read_only} /run/b", check=True)
    assert cluster.state_of(node, exported)["state"] == "free"
    cluster.stop_daemon(node)
    cluster.ready(node, 300, daemon=cluster.start_daemon(node))
    pace.until(30, lambda: cluster.state_of(node, exported)["state"] == "live", "the export gets no lease")
    node.link(False)
    pace.until(60, lambda: not node.run(f"/run/attempt open {read_only}").ok, "a read-only mount has a waiver")
    node.run(f"/run/attempt open {writable}", check=True)


@pytest.mark.parametrize(
    "unpack", [variants.released_0_3, variants.released_0_4, variants.released_0_5, variants.released_0_6]
)
def test_the_programs_of_a_release_are_taken_over_and_can_take_over_again(
    cluster: Cluster, node: Node, tmp_path: Path, unpack: Callable[[Path], Path]
) -> None:
    source = unpack(tmp_path)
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
    node.py(SET_ABI, checkout=str(CHECKOUT), number=abi.ABI)
    cluster.ready(node, daemon=cluster.start_daemon(node))
    assert node.run(f"test -e {link}").ok
