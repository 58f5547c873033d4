# SPDX-License-Identifier: GPL-2.0-or-later
"""A daemon guards the whole host, or it does not start."""

from __future__ import annotations

import json
import sys

from enforcer.util.errors import Exit
from tools.lab import pace, variants
from tools.lab.cluster import CHECKOUT

GROUP = "/sys/fs/cgroup/container"
OWN_ROOT = "umount /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup"
BLIND = (  # options of unshare, what is done inside, and words of the refusal
    ("--cgroup", OWN_ROOT, "root control group"),
    ("", f"mount --bind {GROUP} /sys/fs/cgroup", "root control group"),
    ("--pid --fork", "true", "pid namespace"),
    ("--map-root-user", "true", "user namespace"),
    ("--time --boottime 60 --fork", "true", "time namespace"),
)
#: Today's programs, as a daemon without the check attaches them. Those of another version are replaced anyway.
CARELESS = """
from enforcer.daemon.main import main
from enforcer.kernel import prerequisites
prerequisites.require = lambda: None
main()
"""


def _contained(options, command):
    enter = f"mkdir -p {GROUP}; echo $$ > {GROUP}/cgroup.procs; cd {CHECKOUT}"
    return f"{enter}; exec unshare --mount {options} sh -ec '{command}'"


def _wrong(node, doctor):
    said = json.loads(node.run(doctor, 180).out)
    return {item["name"] for item in (*said["prerequisites"], *said["checks"]) if not item["ok"]}


def test_a_daemon_starts_only_where_it_guards_the_host_and_mends_a_gate_that_does_not(cluster, one, two, spoils):
    doctor = cluster.cli("doctor --json")
    one.run(f"mount {one.device(cluster.ext4)} /run/m", check=True)
    variants.detach(cluster, two)
    for options, inside, words in BLIND:
        done = two.run(_contained(options, f"{inside}; {sys.executable} -m enforcer.daemon.main 2>&1"), 120)
        assert done.rc == Exit.NOT_INSTALLED and words in done.out and "hint: run enforcerd on the host" in done.out
    assert not two.run("test -e /sys/fs/bpf/enforcer").ok
    assert "cgroup2" in _wrong(two, _contained("--cgroup", f"{OWN_ROOT}; {doctor}"))

    two.put("/run/careless.py", CARELESS)
    careless = two.spawn(_contained("--cgroup", f"{OWN_ROOT}; exec {sys.executable} - </run/careless.py"))
    cluster.ready(two, daemon=careless)
    assert "pinned gate" in _wrong(two, doctor)
    tested = two.run(_contained("--cgroup", f"{OWN_ROOT}; {cluster.cli('selftest --json')}"), 180)
    assert tested.rc == Exit.FAILURE and "guard_device" in json.loads(tested.out)["detached"]
    uncounted = two.device(cluster.xfs)
    two.run(f"mkdir /run/own; mount {uncounted} /run/own", check=True)

    cluster.stop_daemon(two)
    with_true_root = two.spawn(_contained("--cgroup", "exec bash /run/start-enforcerd"))
    cluster.ready(two, 300, daemon=with_true_root)
    since = cluster.ext4.mark()
    assert not two.run(f"/run/attempt fsconfig {two.device(cluster.ext4)} /run/m ext4").ok
    assert not cluster.ext4.writes_of(two, since=since)
    assert cluster.selftest(two)[0] == Exit.OK
    pace.until(60, lambda: cluster.state_of(two, uncounted)["state"] == "live", "the older mount has no lease")
    one.run("umount /run/m", check=True)
    cluster.wait_free(one, one.device(cluster.ext4))
    two.run(f"/run/attempt fsconfig {two.device(cluster.ext4)} /run/m ext4", check=True)
