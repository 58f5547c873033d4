# SPDX-License-Identifier: GPL-2.0-or-later
"""ReadWriteMany block volumes with real kubelets, as KubeVirt uses them. The array's record of writes is the judge."""

from __future__ import annotations

import re
import uuid

from lab_pods import ONE, REFUSED, TAINT, TWO, bind, leases, verdicts, wait_shown

from tools.lab import pace
from tools.lab.kubernetes.site import API_CARD, Site
from tools.lab.kubernetes.workloads import STAMP, Claim
from tools.lab.san import fabric
from tools.lab.san.initiator import Initiator

# It keeps its disk open, as QEMU does. A deleted pod, or one on a node that is cut off, could not open it again.
GUEST = "exec 3<>/data && while echo $NODE | dd bs=4096 conv=sync,fsync >&3; do sleep 2; done"
MAP = "/dev/mapper/driver"
WRITE = f"dd if=/dev/zero of={MAP} bs=4096 seek=9 count=1 oflag=direct conv=notrunc"


def wait_told(site: Site, pod: str, pattern: str) -> str:
    """Wait for the Event of a refusal that says this. A kubelet tries every two minutes."""

    def told() -> list[str]:
        return [each["message"] for each in site.pods.events(pod, REFUSED) if re.search(pattern, each["message"])]

    return pace.until(240, told, lambda: f"no Event says {pattern}: {site.pods.events(pod)}", every_s=2)[0]


def refusal(site: Site, node: str, claim: Claim, command: str) -> str:
    """Run a command that must be refused, and return the reason."""
    before = {each["id"] for each in verdicts(site, node, claim, "refuse")}
    done = site.nodes[node].run(f"({command}) 2>&1", 120)
    assert not done.ok and "busy" in done.out, done.out

    def found() -> list[str]:
        new = (each for each in verdicts(site, node, claim, "refuse") if each["id"] not in before)
        return [each["reason"] for each in new if each["caller"]["comm"] == command.split(maxsplit=1)[0]]

    return pace.until(60, found, f"{node} has no record of: {command}", every_s=2)[0]


def test_the_successor_of_a_force_deleted_pod_writes_only_after_that_has_ended(site: Site) -> None:
    claim = site.claim("guest", "ReadWriteMany", block=True)
    site.pods.create("old", ONE, claim, GUEST)
    site.pods.wait_running("old")
    site.wait_writing(ONE, claim)
    site.sh(ONE, "systemctl stop kubelet")
    site.pods.delete("old", force=True)
    site.pods.create("new", TWO, claim, STAMP)

    said = wait_told(site, "new", "for a pod that was deleted")
    assert all(word in said for word in (ONE, "default/old", TAINT)), said

    site.nodes[ONE].link(False, API_CARD)
    assert TAINT in wait_told(site, "new", f"{ONE} has not confirmed|stranded: {ONE}")
    site.wait_writing(ONE, claim)
    assert site.writers(claim) == [ONE] and not site.pods.runs("new")

    site.nodes[ONE].link(True, API_CARD)
    site.sh(ONE, "systemctl start kubelet")
    site.pods.wait_running("new", 300)
    site.wait_writing(TWO, claim)
    assert site.writers(claim) == [ONE, TWO]


def claim_of_the_map(site: Site, name: str) -> Claim:
    """Make a namespace, and a claim that the kubelets take from ``MAP``."""
    claim = Claim(name, site.array.create(name, fabric.NVME, lun=1), "ReadWriteMany", block=True)
    anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    return bind(site, claim, {"local": {"path": MAP}, "nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}}})


def attach(site: Site, node: str, claim: Claim) -> str:
    """Connect to the namespace, as the driver does. Returns the table of its map."""
    host = fabric.name(fabric.NVME, site.nodes[node].name)
    target = f"traddr={fabric.portal_address(fabric.NVME, 1)},trsvcid={fabric.PORT[fabric.NVME]}"
    names = f"nqn={fabric.name(fabric.NVME)},hostnqn={host},hostid={uuid.uuid5(uuid.NAMESPACE_DNS, host)}"
    disk = Initiator.device(claim.volume)
    site.sh(node, f"modprobe nvme-tcp && echo transport=tcp,{target},{names} >/dev/nvme-fabrics")
    pace.until(120, lambda: site.nodes[node].run(f"test -e {disk}").ok, f"{node} has no {disk}", every_s=1)
    return f"0 131072 linear {disk} 0"


def test_a_guest_migrates_through_a_drivers_map_and_nothing_else_writes(site: Site) -> None:
    claim = claim_of_the_map(site, "mapped")
    try:
        table = attach(site, ONE, claim)
        attach(site, TWO, claim)
        site.pods.create("source", ONE, claim, STAMP)
        site.sh(ONE, f"dmsetup create driver --table '{table}'")
        site.pods.wait_running("source")
        site.wait_writing(ONE, claim)

        site.sh(TWO, "systemctl stop kubelet")  # so that nothing is bound yet
        site.pods.create("target", TWO, claim, STAMP)
        site.sh(TWO, f"dmsetup create driver --table '{table}' && systemctl restart enforcerd")
        site.wait_granting(TWO)
        assert ONE in refusal(site, TWO, claim, WRITE)
        assert site.writers(claim) == [ONE]

        site.sh(TWO, "systemctl start kubelet")
        site.pods.wait_running("target")
        wait_shown(site, claim, ONE, TWO)
        site.sh(TWO, f"dmsetup reload driver --table '{table}' && dmsetup resume driver")
        for node in (TWO, ONE, TWO):
            site.wait_writing(node, claim)
        assert not site.nodes[TWO].run(f"mount -t ext4 {MAP} /mnt", 120).ok
        pace.until(60, lambda: "mount" in [x["kind"] for x in verdicts(site, TWO, claim, "refuse")], "no refused mount")

        site.pods.delete("source", "target")
        pace.until(120, lambda: not leases(site), lambda: f"the maps keep leases: {leases(site)}", every_s=2)
    finally:
        site.sh(TWO, "systemctl start kubelet")
        site.pods.delete(*site.pods.names())
        gone = "for each in /sys/class/nvme/*/delete_controller; do echo 1 >$each; done"
        site.on_both(lambda node: site.nodes[node].run(f"dmsetup remove --retry driver; {gone}", 300))
