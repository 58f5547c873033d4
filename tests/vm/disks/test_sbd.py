# SPDX-License-Identifier: GPL-2.0-or-later
"""Debian's sbd runs on both nodes, and the administrator follows docs/enforcing.md.

The only message is ``test``, which resets nobody.
"""

from __future__ import annotations

import json
import re
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tools.lab import pace
from tools.lab.cluster import NAME
from tools.lab.unpacked import unpacked

pytestmark = pytest.mark.disruptive  # sbd runs on, and two nodes use one disk

UNGUARDED = '[defaults]\nmulti_attached = "permit"\n'
POLICY = "/run/policy.d/10-san.toml"
SBD = "SBD_PACEMAKER=no SBD_SYNC_RESOURCE_STARTUP=no SBD_MOVE_TO_ROOT_CGROUP=no /opt/sbd"


def load(cluster, policy):
    for node in cluster.nodes:
        node.put(POLICY, policy)
        assert "error" not in cluster.ask(node, "policy-reload")


def enforcer(cluster, node, words):
    return node.run(cluster.cli(words), 120)


def on_both(cluster, work):
    with ThreadPoolExecutor() as both:
        return list(both.map(work, cluster.nodes))


def messages(cluster, devices):
    """Whether each node reaches the other, through each device alone."""

    def send(node):
        (other,) = (each for each in cluster.nodes if each is not node)
        return [node.run(f"{SBD} -d {path} message {other.name} test", 120).ok for path in devices[node.name]]

    return on_both(cluster, send)


@pytest.fixture(scope="module")
def devices(cluster):
    """sbd watches a whole LUN, and the second partition of another. By node, the paths of the two."""
    paths = {node.name: (node.device(cluster.forgotten), f"{node.device(cluster.disk)}2") for node in cluster.nodes}
    load(cluster, UNGUARDED)
    program = (unpacked("sbd") / "usr/sbin/sbd").read_bytes()
    for node in cluster.nodes:
        sbd = f"{SBD} -d {' -d '.join(paths[node.name])}"
        node.put("/opt/sbd", program, 0o755)
        node.put("/etc/default/sbd", f'SBD_DEVICE="{";".join(paths[node.name])}"\n')
        if node is cluster.nodes[0]:
            node.run(f"{sbd} -1 60 -4 2 create", 120, check=True)
        node.run(f"modprobe softdog soft_noboot=1 && {sbd} -R -I 20 watch &>/dev/null </dev/null", 120, check=True)
    return paths


def test_sbd_sends_its_messages_under_the_generated_policy_and_the_rest_of_its_lun_is_guarded(
    cluster, one, two, devices
):
    generated = enforcer(cluster, one, "policy generate").out
    assert generated.count('mode  = "off"') == 2 and f'device = ["{NAME}"]' in generated
    load(cluster, re.sub(r"\[defaults]\n(.+\n)+", "", generated.replace('mode  = "audit"', 'mode  = "enforce"')))

    one.run(f"mount {one.device(cluster.disk)}1 /mnt", check=True)
    assert messages(cluster, devices) == [[True, True]] * 2
    began = cluster.now_ns(two)
    assert not two.run(f"mount {two.device(cluster.disk)}1 /mnt").ok
    assert "in use on node-1" in cluster.new_records(two, began)[0]["reason"]
    one.run("umount /mnt", check=True)
    cluster.wait_free(one, f"{one.device(cluster.disk)}1")
    two.run(f"mount {two.device(cluster.disk)}1 /mnt && umount /mnt", check=True)


def test_ready_doctor_and_promote_object_to_a_rule_for_disks_that_both_nodes_write(cluster, one, two, devices):
    """Both also keep a quorum disk open, of which nothing but these uses tells."""
    load(cluster, UNGUARDED)
    for node in cluster.nodes:
        node.run(f"exec 9<>{node.device(cluster.ext4)}; sleep 900 &>/dev/null </dev/null &", check=True)
    two.run("rm /etc/default/sbd", check=True)
    masks = json.dumps([f"wwn-0x{disk.wwn:x}" for disk in (cluster.forgotten, cluster.ext4)])
    rule = f'[[rule]]\nid = "all"\nmode = "audit"\non = ["write-open"]\nmatch = {{ device = {masks} }}\n'
    load(cluster, UNGUARDED + rule)
    limit = pace.Limit(90)
    while any(len(cluster.ask(node, "who")["conflicts"]) < 2 for node in cluster.nodes):
        assert not limit.over(), "the daemons have not found both conflicts"
        time.sleep(1)

    answers = on_both(cluster, lambda node: enforcer(cluster, node, "audit ready all --json"))
    causes = [(said.rc, [each["cause"] for each in json.loads(said.out)["objections"]]) for said in answers]
    assert causes == [(1, ["settings", "conflict"])] * 2  # on node-2, only the running sbd tells

    promoted = enforcer(cluster, one, "policy promote all")
    assert promoted.ok and promoted.err.count("should not enforce") == 2
    checks = json.loads(enforcer(cluster, one, "doctor --json").out)["checks"]
    sbd, quorum = (each["sentence"] for each in checks if each["name"] == "shared disks" and not each["ok"])
    assert "/etc/default/sbd:1" in sbd and "in use on node-1 and node-2 at once" in quorum
