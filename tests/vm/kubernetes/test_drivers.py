# SPDX-License-Identifier: GPL-2.0-or-later
"""Snapshots, and the habits of CSI drivers. The site has no driver, so shell commands stand in for one."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from lab_pods import ONE, REFUSED, TWO, leases, verdicts, wait_shown

from tools.lab import pace
from tools.lab.kubernetes.site import Site
from tools.lab.kubernetes.workloads import CORE, DEFAULT, READ, Claim, portal
from tools.lab.san import fabric

ONE_LINE = "echo $NODE | dd of=/data/log conv=fsync && exec sleep inf"


def csi_claim(site: Site, name: str, access: str = "ReadWriteOnce") -> Claim:
    """Make a claim whose handle is its name. Its pods wait for ever, because no kubelet has that driver."""
    size = {"storage": "64Mi"}
    offer = {"accessModes": [access], "capacity": size, "csi": {"driver": "lab.example", "volumeHandle": name}}
    wish = {"accessModes": [access], "resources": {"requests": size}, "volumeName": f"pv-{name}"}
    site.plane.call("POST", f"{CORE}/persistentvolumes", {"metadata": {"name": f"pv-{name}"}, "spec": offer})
    site.plane.call("POST", f"{DEFAULT}/persistentvolumeclaims", {"metadata": {"name": name}, "spec": wish})
    return Claim(name, site.volume(name), access)


@contextlib.contextmanager
def attached(site: Site, node: str, claim: Claim) -> Iterator[str]:
    """Log in, and scan for one LUN. Yields its device."""
    target = fabric.name(fabric.ISCSI)
    iscsiadm = f"iscsiadm -m node -T {target} -p {portal(1)}"
    link = f"/dev/disk/by-path/ip-{portal(1)}-iscsi-{target}-lun-{claim.volume.number}"
    login = f"{iscsiadm} -o new; {iscsiadm} -o update -n node.session.scan -v manual; {iscsiadm} --login"
    scan = (
        f"for h in $(ls /sys/class/iscsi_host); do echo 0 0 {claim.volume.number} >/sys/class/scsi_host/$h/scan; done"
    )
    site.sh(node, f"{login}; {scan}; until [ -e {link} ]; do sleep 1; done")
    try:
        yield site.sh(node, f"readlink -f {link}")
    finally:
        site.sh(node, f"{iscsiadm} --logout; {iscsiadm} -o delete")


def test_the_first_reader_of_a_snapshot_has_its_journal_replayed_and_a_second_joins_it(site: Site) -> None:
    source = site.claim("snapshot-source")
    claim = site.claim("snapshot", "ReadOnlyMany", paths=2)
    site.pods.create("writer", ONE, source, ONE_LINE)
    pace.until(180, lambda: f"{ONE}\n".encode() in site.copy_of(source).read_bytes(), "no line is written", every_s=2)
    site.sh(ONE, f"sync -f $(findmnt -rno TARGET | grep -m1 pv-{source.name})")
    with site.array.pool.image.open("r+b") as pool:
        pool.seek(claim.volume.start)
        pool.write(site.copy_of(source).read_bytes())

    site.pods.create("first", TWO, claim, READ)
    site.pods.wait_running("first")
    assert site.writers(claim) == [TWO] and verdicts(site, TWO, claim, "refuse") == []
    mark = site.array.mark()
    site.pods.create("second", ONE, claim, READ)
    site.pods.wait_running("second")

    wait_shown(site, claim, ONE, TWO)
    for node, pod in ((TWO, "first"), (ONE, "second")):
        site.sh(node, f"until grep -q 'stdout F {ONE}' /var/log/pods/default_{pod}_*/main/0.log; do sleep 1; done")
    site.sh(TWO, f"place=$(findmnt -rno TARGET | grep -m1 pv-{claim.name}) && ! mount -o remount,rw $place")
    site.pods.delete("writer", "first", "second")
    pace.until(120, lambda: not leases(site), lambda: f"leases are left: {leases(site)}", every_s=2)
    assert site.writers(claim, mark) == [] and site.damage(claim) == ""


def test_a_pod_is_told_who_has_its_disk_whichever_call_of_its_driver_is_refused(site: Site) -> None:
    claim = csi_claim(site, "by-driver")
    place = f"/var/lib/kubelet/plugins/lab.example/mounts/{claim.name}"
    encrypt = f"dmsetup create secret --table '0 65536 crypt aes-cbc-plain {'7' * 32} 0 {{}} 0'".format
    site.pods.create("old", ONE, claim)
    site.pods.create("unrelated", TWO, csi_claim(site, "beside-driver"))
    with attached(site, ONE, claim) as old, attached(site, TWO, claim) as new:
        try:
            site.sh(ONE, f"{encrypt(old)} && mkfs.ext4 -q /dev/mapper/secret && mount -m /dev/mapper/secret {place}")
            wait_shown(site, claim, ONE, "default/old", f"default/{claim.name}")
            site.pods.delete("old", force=True)

            for pod, call in {
                "fsck": f"e2fsck -p {new}",
                "map": encrypt(new),
                "mount": f"mount -mt ext4 {new} {place}",
            }.items():
                site.pods.create(pod, TWO, claim)
                site.sh(TWO, f"! {call}")
                said = site.pods.wait_event(pod, REFUSED)["message"]
                assert f"in use on {ONE} " in said and "end default/old; if that is deleted already" in said, said
                site.pods.delete(pod, force=True)

            assert place in site.sh(ONE, f"enforcer uses {claim.volume.lun}; true")
        finally:
            site.sh(ONE, f"umount {place}; dmsetup remove --retry secret; true")
    assert site.pods.events("unrelated", REFUSED) == [] and site.writers(claim) == [ONE]
