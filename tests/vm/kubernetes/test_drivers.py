# SPDX-License-Identifier: GPL-2.0-or-later
"""Snapshots, and the habits of CSI drivers. The site has no driver, so shell commands stand in for one."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from lab_pods import ONE, REFUSED, TWO, bind, leases, verdicts, wait_shown

from tools.lab import pace
from tools.lab.kubernetes.site import Site
from tools.lab.kubernetes.workloads import READ, Claim, portal
from tools.lab.san import fabric

ONE_LINE = "echo $NODE | dd of=/data/log conv=fsync && exec sleep inf"
OWN_PORTAL = 3  # a kubelet may still be logging out of the others


def csi_claim(site: Site, name: str, access: str = "ReadWriteOnce") -> Claim:
    """Make a claim whose handle is its name. Its pods wait for ever, because no kubelet has that driver."""
    source = {"csi": {"driver": "lab.example", "volumeHandle": name}}
    return bind(site, Claim(name, site.volume(name), access), source)


@contextlib.contextmanager
def attached(site: Site, node: str, claim: Claim) -> Iterator[str]:
    """Log in, and scan for one LUN. Yields its device."""
    target = fabric.name(fabric.ISCSI)
    iscsiadm = f"iscsiadm -m node -T {target} -p {portal(OWN_PORTAL)},{OWN_PORTAL}"
    link = f"/dev/disk/by-path/ip-{portal(OWN_PORTAL)}-iscsi-{target}-lun-{claim.volume.number}"
    addresses = "/sys/class/scsi_host/*/device/session*/connection*/iscsi_connection/*/persistent_address"
    host = f"$(grep -l {fabric.portal_address(fabric.ISCSI, OWN_PORTAL)} {addresses} | cut -d/ -f1-5)"
    site.sh(node, f"{iscsiadm} -o new && {iscsiadm} -o update -n node.session.scan -v manual && {iscsiadm} --login")
    try:
        site.sh(node, f"echo 0 0 {claim.volume.number} >{host}/scan")
        pace.until(120, lambda: site.nodes[node].run(f"test -e {link}").ok, f"{node} has no {link}", every_s=1)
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
    assert site.writers(claim) == [TWO]
    assert "enforcer-replay" in [each["caller"]["comm"] for each in verdicts(site, TWO, claim, "permit")]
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


def test_a_pod_learns_who_has_its_disk_whichever_call_of_its_driver_is_refused(site: Site) -> None:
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
                "mount": f"mount -m -t ext4 {new} {place}",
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
    site.pods.delete("unrelated", force=True)
