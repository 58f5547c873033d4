# SPDX-License-Identifier: GPL-2.0-or-later
"""A keeper that does not feed the watchdog any more, whatever became of it: the machine is reset while the kernel would
still let it write, and the other node takes over by the clock alone.

When a node is reset is told by QEMU, on the host's clock; until when its kernel lets it write was read before, from the
pinned table, as seconds that were left. The guests' clocks run as the host's do.
"""

from __future__ import annotations

import sys
import time

import pytest

from tools.bench import takeovers
from tools.lab import pace
from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways
from tools.test.at_end import Keep

pytestmark = pytest.mark.disruptive

W_S = 10
SETTINGS = "/etc/enforcer/enforcer.toml"
KEEPER = "$(pgrep -f '[e]nforcer.keeper.main')"
# a keeper that starts as fast as on real hardware: an interpreter's start may take longer here than the watchdog waits
HEIR = """
import fcntl, sys
sys.path.insert(0, "")
import enforcer.keeper.duties, enforcer.keeper.main
import enforcer.stores.etcd.connection.access, enforcer.stores.etcd.session
with open("/run/enforcer/keeper.lock") as lock:
    open("/run/heir", "w").close()
    fcntl.flock(lock, fcntl.LOCK_EX)
sys.exit(enforcer.keeper.main.main([]))
"""
LOST = f"""
[lost]
cut = "0s"
hypervisor_pauses = "no"
watchdog = "/dev/watchdog0"
watchdog_timeout = "{W_S}s"
"""


@pytest.fixture(scope="module")
def watched(story: Story, cluster: Cluster) -> Story:
    """Both nodes enforce, each with a softdog that its keeper feeds."""
    for node in cluster.nodes:
        node.run("pkill -f '[e]nforcer.keeper.main'; pkill -f '[e]nforcer.daemon.main'; umount -a -t ext4,xfs", 30)
        node.run("while ! flock -n /run/enforcer/enforcerd.lock true; do sleep 0.2; done", 30)
        node.run("modprobe softdog", check=True)
        cluster.configure(node)
        settings = node.get("/etc/enforcer/enforcer.toml").decode()
        node.put("/etc/enforcer/enforcer.toml", settings.replace("[lost]\n", LOST))
        ways.bring(node, ways.build(cluster.lab.workdir))
        cluster.start(node)
    for node in cluster.nodes:
        cluster.ready(node)
    return story


def until_fed(cluster: Cluster, node: Node, offers: str = "watchdog") -> None:
    """A keeper that has just started, or started anew, has told the kernel and the daemon of its session."""
    limit = pace.Limit(40)
    while True:
        said = cluster.ask(node, "status")
        left_s = said["keeper"]["deadline_in_s"] or 0
        if left_s > 5 and said["lost"]["guarantee"] == offers and said["store"]["reachable"]:
            return
        if limit.over():
            raise pace.TooLate(said, node.run("cat /run/keeper.log").out)
        time.sleep(0.3)


def promised(cluster: Cluster, name: str) -> set[str]:
    """The guarantees in the leases of a node, as etcd has them."""
    assert cluster.lab.etcd is not None
    found = cluster.lab.etcd.leases()
    return {r.value["guarantee"] for key, r in found.items() if key.endswith(f"/{name}")}


def reset_after(cluster: Cluster, node: Node, command: str) -> float:
    """The node must be reset before its kernel would have stopped it; when it was, time.monotonic()."""
    # The keeper goes on renewing until the signal, so no program may have to start between the question and that.
    node.run("rm -f /run/now /run/armed; mkfifo /run/now /run/armed", check=True)
    done = node.spawn(f'words="{command}"; echo >/run/armed; read </run/now; $words')
    node.run("read </run/armed", 60, check=True)
    asked_s = time.time()
    left_s = float(cluster.ask(node, "status")["keeper"]["deadline_in_s"])
    node.py('open("/run/now", "w").close(); result = None')
    pace.until(30, lambda: not node.alive, f"{node.name} is not reset")
    assert node.wait_gone() == "guest-reset", done
    took_s = node.ended_s - asked_s
    assert 0 < took_s < left_s, f"reset {took_s:.1f} s after {left_s:.1f} s were left"
    return time.monotonic() - (time.time() - node.ended_s)


def test_a_keeper_that_ends_in_order_with_nothing_in_use_stops_it(watched: Story, cluster: Cluster, one: Node) -> None:
    until_fed(cluster, one)
    watched.works(one, f"kill -TERM {KEEPER}; sleep {W_S / 2 + 1}", 60)
    assert "stopped, nothing guarded is in use" in one.run("cat /run/keeper.log").out
    one.spawn("exec /bin/bash /run/start-keeper")
    until_fed(cluster, one)


def test_a_detach_after_the_keepers_stop_resets_nothing(watched: Story, cluster: Cluster, one: Node) -> None:
    until_fed(cluster, one)
    cluster.stop_daemon(one)
    watched.works(one, f"kill -TERM {KEEPER} && flock /run/enforcer/keeper.lock true", 60)
    watched.works(one, f"cd {CHECKOUT}; {sys.executable} -m enforcer.daemon.main --detach && sleep {W_S / 2 + 1}", 120)
    cluster.ready(one, daemon=cluster.start(one))
    until_fed(cluster, one)


def test_the_next_keeper_takes_it_over_also_if_it_has_left_the_settings(
    watched: Story, cluster: Cluster, one: Node
) -> None:
    until_fed(cluster, one)
    dev = one.device(cluster.ext4)
    watched.works(one, f"mkfs.ext4 -qF {dev} && mount -t ext4 {dev} {ways.MOUNT_POINT}")
    assert promised(cluster, "node-1") == {"watchdog"}
    watched.works(one, f"sed -i 's/^watchdog =/#&/' {SETTINGS}")
    one.put("/run/enforcer.keeper.main.py", HEIR)
    heir = one.spawn(f"cd {CHECKOUT}; exec {sys.executable} /run/enforcer.keeper.main.py")
    watched.works(one, "while ! test -e /run/heir; do sleep 0.2; done", 60)
    watched.works(one, "kill -KILL $(pgrep -f -- '-m [e]nforcer.keeper.main')")
    time.sleep(W_S / 2 + 1)
    assert heir.wait(0) is None, heir.output()
    until_fed(cluster, one, offers="none")
    assert promised(cluster, "node-1") == {"watchdog"}, "the old lease keeps its promise"
    assert [each["setting"] for each in cluster.ask(one, "status")["pending"]] == ["lost.watchdog"]
    watched.works(one, f"sed -i 's/^#watchdog =/watchdog =/' {SETTINGS}; umount {ways.MOUNT_POINT}")
    cluster.wait_free(one, dev)
    watched.works(one, cluster.cli("policy reload"), 120)
    until_fed(cluster, one)


@pytest.mark.ci
def test_a_killed_keeper_costs_the_machine_and_the_other_node_takes_over(
    watched: Story, cluster: Cluster, one: Node, two: Node, taken: Keep
) -> None:
    until_fed(cluster, one)
    until_fed(cluster, two)
    dev = two.device(cluster.ext4)
    watched.works(two, f"mount -t ext4 {dev} {ways.MOUNT_POINT} && cp /etc/passwd {ways.MOUNT_POINT}/f && sync")
    assert promised(cluster, "node-2") == {"watchdog"}
    during = pace.Watch()
    gone = reset_after(cluster, two, f"kill -KILL {KEEPER}")
    mark = cluster.ext4.mark()
    mount = f"/run/attempt mount {one.device(cluster.ext4)} {ways.MOUNT_POINT} ext4"
    assert not one.run(mount).ok, "not before its session has ended"
    watched.works(one, f"until {mount}; do sleep 0.2; done")
    took_s, worst_s = time.monotonic() - gone, takeovers.printed_s(cluster.ask(one, "status"))
    taken([takeovers.died("a reset by its own watchdog", took_s, worst_s)])
    assert pace.judged(took_s, worst_s, during)
    watched.works(one, f"cmp /etc/passwd {ways.MOUNT_POINT}/f")
    assert not cluster.ext4.writes_of(two, since=mark)


def test_hung_keeper_and_daemon_cost_the_machine(watched: Story, cluster: Cluster, one: Node) -> None:
    assert promised(cluster, "node-1") == {"watchdog"}
    reset_after(cluster, one, f"kill -STOP $(cat /run/enforcer/enforcerd.lock) {KEEPER}")
