# SPDX-License-Identifier: GPL-2.0-or-later
"""A node dies with 100 volumes in use, on an array that takes 10 ms for each request. The other one needs them all."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from tools.bench import figures
from tools.lab import pace
from tools.scaling import volumes

COUNT = 100  # the volume x has an ext4, and the others are opened raw
RAW = [f"v{number}" for number in range(COUNT - 1)]

# Each volume has a process of its own, which tries once and prints one line. All begin when the last writer of the
# first FIFO has closed it, and keep their volumes until they are killed.
AT_ONCE = """
mkfifo /run/go /run/stay; exec 6<>/run/stay 7<>/run/go 8</run/go
for v in %(volumes)s; do
    (exec 7>&-; read -u 8; { %(raw)s; echo "$v: $found"; read -u 6; } 9<>/dev/vg/$v) 2>&1 &
done
(exec 7>&-; read -u 8; mount -t ext4 /dev/vg/x /run/m 2>/dev/null && %(mounted)s; echo "x: $found") &
exec 7>&-; wait
"""
WRITE = {"raw": "echo data of $v >&9 && found=written", "mounted": "echo data of x >/run/m/f && found=written"}
READ = {"raw": "read -u 9 found", "mounted": "read found </run/m/f"}


@pytest.fixture
def many(cluster, spoils, one):
    """A group whose volumes lie on one slow LUN, and are active on both nodes."""
    quick = cluster.xfs.filters
    cluster.xfs.filters = ("delay", "rdelay=10ms", "wdelay=10ms")
    try:
        cluster.anew()  # which serves the disks anew
    finally:
        cluster.xfs.filters = quick
    group = volumes.furnished(cluster)
    volumes.fill(group, one, COUNT)

    def activate(node):
        group.works(node, "vgchange -qay vg", 600)
        figures.settle(node)

    with ThreadPoolExecutor() as pool:
        list(pool.map(activate, cluster.nodes))
    group.wait_free()
    return group


def use_at_once(cluster, node, how):
    """Begin all uses, and check that none is refused. Returns their shell, and the lines that they have printed."""
    since_ns = cluster.now_ns(node)
    shell = node.spawn(AT_ONCE % {"volumes": " ".join(RAW), **how})
    pace.until(120, lambda: shell.output().count("\n") >= COUNT, shell.output, every_s=2)
    records = cluster.new_records(node, since_ns, least=COUNT)
    assert [record["reason"] for record in records if record["effect"] == "refuse"] == []
    longest_s = max(record["latency_us"]["total"] for record in records) / 1e6
    print(f"{node.name}: the longest wait for a verdict was {longest_s:.1f} s")
    return shell, sorted(shell.output().splitlines())


@pytest.mark.disruptive
def test_each_of_100_volumes_fails_over_at_the_first_try(many, cluster, one, two):
    _, lines = use_at_once(cluster, one, WRITE)
    assert lines == sorted(f"{name}: written" for name in (*RAW, "x"))
    many.works(one, "sync")
    boot_id = one.boot_id
    one.power_off()
    cluster.lab.etcd.end_session("node-1")  # no wait for the ttl

    def leases():
        return [(lease["holder"]["node"], lease["liveness"]) for lease in many.leases(two)]

    pace.until(60, lambda: leases() == [("node-1", "stranded")] * COUNT, leases, every_s=2)
    confirmed = cluster.ask(two, "fence-confirm", node="node-1", boot_id=boot_id, force=False)
    assert confirmed.get("resources"), confirmed

    shell, lines = use_at_once(cluster, two, READ)
    assert lines == sorted(f"{name}: data of {name}" for name in (*RAW, "x"))
    assert [node for node, _ in leases()] == ["node-2"] * COUNT

    shell.kill()
    many.works(two, "umount /run/m")
    pace.until(60, lambda: not leases(), leases, every_s=2)
