# SPDX-License-Identifier: GPL-2.0-or-later
"""A monitoring pod keeps a copy of a volume's mount. The case takes the driver's steps itself, to stop between them."""

from __future__ import annotations

import time

from lab_pods import ONE, REFUSED, TWO, leases, start_writer, wait_shown

from tools.lab import pace
from tools.lab.kubernetes.site import Site

# containerd deletes a task that has ended by itself, so "tasks rm" would race with it.
END_CONTAINERS = """for task in $(ctr -n k8s.io tasks ls -q); do ctr -n k8s.io tasks kill -s KILL $task; done
while ctr -n k8s.io tasks ls -q | grep -q .; do sleep 1; done"""
ROUNDS_S = 8  # the daemon has tried several times to give the lease back by then


def test_a_copy_of_the_mount_keeps_the_lease_until_the_disk_is_deleted_and_the_event_names_its_process(
    site: Site,
) -> None:
    claim = site.claim("copied")
    start_writer(site, "old", ONE, claim)
    wait_shown(site, claim, ONE, "default/old")
    disk, staged = site.sh(ONE, "findmnt -rno SOURCE,TARGET | grep /plugins/kubernetes.io/iscsi/").split()
    state = f"/sys/block/{disk.removeprefix('/dev/')}/device/state"
    agent = site.nodes[ONE].spawn("exec unshare -m --propagation private sleep 900")
    try:
        site.sh(ONE, f"until grep -qx sleep /proc/{agent.pid}/comm; do sleep 0.2; done")
        site.sh(ONE, f"systemctl stop kubelet; {END_CONTAINERS}")
        site.pods.delete("old", force=True)
        site.sh(ONE, f"umount -A {disk}")  # an rmdir would end the copy too (detach_mounts(), fs/namespace.c)
        pace.until(60, lambda: "default/old" not in str(leases(site)), "the lease still names the pod", every_s=2)

        site.pods.create("new", TWO, claim)
        said = site.pods.wait_event("new", REFUSED)["message"]
        assert f"sleep (pid {agent.pid}) still has a copy" in said and ONE in said and "default/old" not in said, said

        site.sh(ONE, f"echo offline >{state}")
        time.sleep(ROUNDS_S)
        wait_shown(site, claim, ONE)
        assert site.writers(claim) == [ONE] and not site.pods.runs("new")

        site.sh(ONE, "iscsiadm -m node --logout")
        site.pods.wait_running("new", 300)
        site.wait_writing(TWO, claim)
        assert not site.nodes[ONE].run(f"dd if=/dev/zero of=/proc/{agent.pid}/root{staged}/x count=1 conv=fsync").ok
        site.sh(ONE, f"grep -q {staged} /proc/{agent.pid}/mountinfo")
    finally:
        agent.kill()
        site.nodes[ONE].run(f"rmdir {staged}")  # the kubelet counts these directories before it logs out
    site.wait_writing(TWO, claim)
    assert site.writers(claim) == [ONE, TWO]
