# SPDX-License-Identifier: GPL-2.0-or-later
"""A node is switched off in order while its pods run, as by a UPS or a hypervisor. Nobody has drained it."""

from __future__ import annotations

from lab_pods import ONE, TWO, conflicts, leases

from tools.lab.kubernetes.site import Site
from tools.lab.kubernetes.workloads import APPEND, STAMP

# As with kubeadm. In other control groups, the containers would run until the network has gone.
SYSTEMD_DRIVER = """
echo 'cgroupDriver: systemd' >> /var/lib/kubelet/config.yaml &&
sed -i 's/crun" }/crun", SystemdCgroup = true }/' /etc/containerd/config.toml &&
systemctl restart containerd kubelet
"""
POLITE = "trap exit TERM; "
# It has its volume closed for a while, and then opens it for a last write.
LATE = "trap 'sleep 15; echo last | dd of=/data bs=4096 seek=9 conv=sync,notrunc,fsync; exit' TERM; "


def last_shutdown(site: Site) -> str:
    site.nodes[ONE].start()
    return site.sh(ONE, "journalctl -b -1 -o short-monotonic --no-pager | grep -v 'kubelet\\[' | tail -n 250")


def test_a_poweroff_under_pods_gives_their_volumes_to_the_other_node(new_site: Site) -> None:
    """The lab's sandboxes ignore SIGTERM, so each pod has a process until systemd kills it."""
    site = new_site
    site.sh(ONE, SYSTEMD_DRIVER.strip())
    site.enforce()
    raw = site.claim("raw", block=True)
    work = [
        (site.claim("files"), POLITE, APPEND),
        (raw, LATE, STAMP),
        (site.claim("paths", block=True, paths=2), POLITE, STAMP),
    ]
    for claim, at_end, script in work:
        site.pods.create(claim.name, ONE, claim, at_end + script)
    for claim, *_ in work:
        site.pods.wait_running(claim.name, 300)
        site.wait_writing(ONE, claim)
    assert site.sh(ONE, "losetup --list | grep -c /volumeDevices/") == "2"

    site.nodes[ONE].spawn("systemctl poweroff")
    site.nodes[ONE].wait_gone(400)

    assert leases(site) == [], last_shutdown(site)
    assert site.array.read(raw.volume, 9 * 4096, 4) == b"last"
    site.pods.delete(*site.pods.names(), force=True)
    for claim, _, script in work:
        site.pods.create(f"new-{claim.name}", TWO, claim, script)
    for claim, *_ in work:
        site.pods.wait_running(f"new-{claim.name}", 300)
        site.wait_writing(TWO, claim)
        assert site.writers(claim) == [ONE, TWO]
    assert not conflicts(site, TWO)


def test_the_package_is_removed_without_leases_and_forgets_its_last_renewal(new_site: Site) -> None:
    """It goes on from the last case."""
    site, marks = new_site, "find /run/enforcer /var/lib/enforcer -maxdepth 1 -name kubernetes-mark.json"
    assert "this node holds leases" in site.sh(TWO, "! dpkg -r mount-enforcer")
    assert len(site.sh(TWO, marks).split()) == 2
    site.pods.delete(*site.pods.names())
    site.sh(TWO, "enforcer drain && dpkg -r mount-enforcer")
    assert site.sh(TWO, marks) == ""
