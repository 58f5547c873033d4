# SPDX-License-Identifier: GPL-2.0-or-later
"""Real kubelets attach, format and mount volumes of the array by iSCSI. The array's record of writes is the judge."""

from __future__ import annotations

import dataclasses
import subprocess
from itertools import groupby

from lab_pods import (
    ONE,
    PATHS,
    REFUSED,
    TAINT,
    TTL_S,
    TWO,
    leases,
    start_writer,
    tidy,
    verdicts,
    wait_detached,
    wait_refused,
    wait_shown,
)

from tools.lab import pace
from tools.lab.kubernetes.site import API_CARD, Site
from tools.lab.kubernetes.workloads import READ, STAMP, Claim, portal
from tools.lab.san import fabric

RULE = "/etc/enforcer/policy.d/70-kubernetes.toml"
DROP_INS = "/etc/systemd/system/enforcerd.service.d"
ISCSI_MOUNTS = "/var/lib/kubelet/plugins/kubernetes.io/iscsi/iface-default"


def check_moved(site: Site, claim: Claim, pod: str) -> None:
    """The pod starts on node-2, and finds a clean filesystem with the lines of node-1. They never wrote in turns."""
    site.pods.wait_running(pod, 300)
    site.wait_writing(TWO, claim)
    site.pods.delete(pod)
    pace.until(120, lambda: not leases(site), lambda: f"leases are left: {leases(site)}", every_s=2)
    assert site.writers(claim) == [ONE, TWO]
    assert site.damage(claim) == ""
    log = subprocess.check_output(["debugfs", "-R", "cat /log", site.copy_of(claim)], text=True)
    assert [node for node, _ in groupby(log.split())] == [ONE, TWO]


def force_delete_behind_the_kubelet(site: Site, claim: Claim) -> None:
    """The pod ``old`` writes on node-1, though Kubernetes has forgotten it. Its successor ``new`` is on node-2."""
    start_writer(site, "old", ONE, claim)
    wait_shown(site, claim, ONE, "default/old", f"default/{claim.name}")
    site.sh(ONE, "systemctl stop kubelet")
    site.pods.delete("old", force=True)
    site.pods.create("new", TWO, claim)


def force_detach_in_a_partition(site: Site, claim: Claim) -> None:
    """The same, but node-1 has lost the API server. Returns when node-2 has refused the mount as stranded."""
    start_writer(site, "old", ONE, claim)
    site.nodes[ONE].link(False, API_CARD)
    site.pods.delete("old", force=True)
    site.pods.create("new", TWO, claim)
    assert wait_refused(site, TWO, claim, holder="stranded")["holder"]["node"] == ONE


@PATHS
def test_a_force_deleted_pod_keeps_its_volume_and_its_successor_learns_who_has_it(site: Site, paths: int) -> None:
    claim = site.claim(f"deleted-{paths}", paths=paths)
    force_delete_behind_the_kubelet(site, claim)

    mount = wait_refused(site, TWO, claim)
    assert (mount["pod"], mount["claim"]) == ("default/new", f"default/{claim.name}")
    assert "fsck" in wait_refused(site, TWO, claim, "write-open")["caller"]["comm"]
    event = site.pods.wait_event("new", REFUSED)
    assert event["type"] == "Warning" and ONE in event["message"] and "default/old" in event["message"], event
    wait_shown(site, claim, ONE, "default/old", f"default/{claim.name}")
    site.wait_writing(ONE, claim)
    assert site.writers(claim) == [ONE] and not site.pods.runs("new")

    site.sh(ONE, "systemctl start kubelet")
    check_moved(site, claim, "new")


def test_with_the_rule_in_mode_audit_the_same_steps_give_two_writers(enforcing: Site) -> None:
    site, claim = enforcing, enforcing.claim("unguarded")
    site.sh(TWO, f"""sed -i.kept 's/"enforce"/"audit"/' {RULE} && enforcer policy reload""")
    try:
        force_delete_behind_the_kubelet(site, claim)
        pace.until(180, lambda: site.writers(claim)[:3] == [ONE, TWO, ONE], "they do not write in turns", every_s=2)
        assert verdicts(site, TWO, claim, "would-refuse")
    finally:
        tidy(site)
        site.sh(TWO, f"mv {RULE}.kept {RULE} && enforcer policy reload")


def test_a_partitioned_node_writes_on_and_nobody_else_does(site: Site) -> None:
    claim = site.claim("partitioned")
    force_detach_in_a_partition(site, claim)

    site.wait_writing(ONE, claim)
    assert site.writers(claim) == [ONE] and not site.pods.runs("new")

    site.nodes[ONE].link(True, API_CARD)
    check_moved(site, claim, "new")


def test_the_taint_gives_the_volume_of_a_node_that_is_off_to_the_waiting_pod(site: Site) -> None:
    claim = site.claim("tainted")
    force_detach_in_a_partition(site, claim)

    site.nodes[ONE].power_off()
    site.plane.kubectl("taint", "node", ONE, TAINT)
    tainted_ns = site.nodes[TWO].ask({"ping": 1}, 60)["boot_ns"]

    check_moved(site, claim, "new")
    late = [each for each in verdicts(site, TWO, claim, "refuse") if each["boot_ns"] > tainted_ns + TTL_S * 10**9]
    assert late == [], "the first try of the kubelet after one ttl must succeed"


@PATHS
def test_both_nodes_write_to_a_block_volume_that_is_read_write_many(site: Site, paths: int) -> None:
    claim = site.claim(f"shared-{paths}", "ReadWriteMany", block=True, paths=paths)
    for node in site.nodes:
        site.pods.create(f"on-{node}", node, claim, STAMP)
    for node in site.nodes:
        site.pods.wait_running(f"on-{node}")

    for node in (ONE, TWO, ONE):
        site.wait_writing(node, claim)
    assert [site.array.read(claim.volume, 4096 * number, 6).decode() for number in (1, 2)] == [ONE, TWO]
    wait_shown(site, claim, ONE, TWO)

    # As beside a second volume of the target, the kubelet does not log out. So the disk is there for its last open.
    other = f"{ISCSI_MOUNTS}/{portal(1)}-{fabric.name(fabric.ISCSI)}-lun-255"
    site.sh(ONE, f"mkdir -p {other}")
    try:
        site.pods.delete(f"on-{ONE}")
        wait_detached(site, ONE, claim)
    finally:
        site.sh(ONE, f"rmdir {other}")
    site.wait_writing(TWO, claim)


def test_a_block_volume_that_is_read_write_once_has_one_writer(site: Site) -> None:
    claim = site.claim("block", block=True)
    site.pods.create("first", ONE, claim, STAMP)
    site.pods.wait_running("first")

    site.pods.create("second", TWO, claim, STAMP)

    assert ONE in site.pods.wait_event("second", REFUSED)["message"]
    site.wait_writing(ONE, claim)
    assert site.writers(claim) == [ONE] and not site.pods.runs("second")

    site.pods.delete("first")
    site.pods.wait_running("second", 300)
    site.wait_writing(TWO, claim)
    assert site.writers(claim) == [ONE, TWO]


@PATHS
def test_both_nodes_mount_a_volume_that_is_read_only_many_once_its_writer_has_ended(site: Site, paths: int) -> None:
    filled = site.claim(f"filled-{paths}", paths=paths)
    claim = dataclasses.replace(filled, name=f"read-{paths}", access="ReadOnlyMany")
    site.pods.bind(claim, tuple(range(1, paths + 1)))
    start_writer(site, "writer", ONE, filled)
    site.pods.create(f"on-{TWO}", TWO, claim, READ)
    wait_refused(site, TWO, claim)

    site.pods.delete("writer")
    site.pods.wait_running(f"on-{TWO}", 300)
    mark = site.array.mark()
    site.pods.create(f"on-{ONE}", ONE, claim, READ)
    site.pods.wait_running(f"on-{ONE}")

    for node in site.nodes:
        log = f"grep -q 'stdout F {ONE}' /var/log/pods/default_on-{node}_*/main/0.log"
        site.sh(node, f"until {log}; do sleep 1; done")
    wait_shown(site, claim, ONE, TWO)
    assert site.writers(claim) == [ONE] and site.writers(claim, mark) == []

    site.pods.delete(f"on-{TWO}")
    wait_detached(site, TWO, claim)


def test_after_a_reboot_no_mount_of_the_kubelet_passes_unasked(site: Site) -> None:
    own, foreign = site.claim("own"), site.claim("foreign")
    start_writer(site, "stays", ONE, own)
    start_writer(site, "holder", TWO, foreign)
    # The daemon is late, and the rest of the boot does not wait for it: as if /var had its own disk.
    site.nodes[ONE].put(f"{DROP_INS}/late.conf", "[Service]\nExecStartPre=sleep 90\n")
    site.sh(ONE, f"touch {DROP_INS}/10-early.conf && sync")
    site.nodes[ONE].power_off()
    site.pods.create("intruder", ONE, foreign)
    mark = site.array.mark()

    site.nodes[ONE].start()
    site.sh(ONE, f"rm {DROP_INS}/late.conf {DROP_INS}/10-early.conf && systemctl daemon-reload")

    pace.until(300, lambda: verdicts(site, ONE, foreign, "refuse") or ONE in site.writers(foreign), "no try", every_s=2)
    assert site.writers(foreign) == [TWO]
    wait_refused(site, ONE, foreign)
    pace.until(300, lambda: site.writers(own, mark), "the node does not get its own volume back", every_s=2)
    boot = site.nodes[ONE].boot_id

    def asked() -> bool:
        return any((each["kind"], each["boot_id"]) == ("mount", boot) for each in verdicts(site, ONE, own, "permit"))

    pace.until(60, asked, "the audit log of this boot has no mount of its own volume", every_s=2)
    assert site.writers(foreign) == [TWO] and site.writers(own) == [ONE]
