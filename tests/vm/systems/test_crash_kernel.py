# SPDX-License-Identifier: GPL-2.0-or-later
"""A holder with Debian's kdump-tools and their default reserve crashes. The crash kernel boots the real root."""

from __future__ import annotations

import functools
import gzip
import json
import time

from tools.lab import debian, pace
from tools.lab.machines.disk import SharedDisk
from tools.lab.systems import server, stack_site

PACKAGES = ("kdump-tools", "kexec-tools", "makedumpfile", "file")
RESERVE = "crashkernel=512M-:192M"  # /etc/default/grub.d/kdump-tools.cfg
WWN = 0x5000C50015EA7C00
DISKS = [SharedDisk("line", 64 << 20, WWN), SharedDisk("unit", 64 << 20, WWN + 1), SharedDisk("own", 1 << 30, WWN + 16)]
LINE, UNIT, OWN = (f"/dev/disk/by-id/wwn-{disk.wwn:#x}" for disk in DISKS)
FILES = {
    "/etc/fstab": f"{LINE} /srv/line ext4 defaults 0 2\n/dev/own/dumps /var/crash ext4 defaults 0 2\n",
    "/etc/systemd/system/srv-unit.mount": f"""
[Mount]
What={UNIT}
Where=/srv/unit
[Install]
WantedBy=local-fs.target
""",
    "/etc/enforcer/policy.d/10-site.toml": """
[[rule]]
id = "shared"
mode = "enforce"
on = ["mount", "swap", "write-open", "dm-load"]
match = { device = "wwn-0x5000c50015ea7c0*" }
""",
}
CREATE = f"""
vgcreate own {OWN}; lvcreate -y -n dumps -l 100%FREE own
for each in {LINE} {UNIT} /dev/own/dumps; do mkfs.ext4 -q $each; done
mkdir -p /srv/line /var/crash; systemctl daemon-reload; mount -a
systemctl enable --now srv-unit.mount; systemctl disable kdump-tools
"""
LOAD = """
v=$(uname -r); mkdir -p /var/lib/kdump; cp /root/small /var/lib/kdump/initrd.img-$v
cp /etc/kdump/sysctl.conf /var/lib/kdump/latest_sysctls-$v  # else it would build an initramfs
echo 'MAKEDUMP_ARGS="-l -d 31"' >> /etc/default/kdump-tools; kdump-config load
mountpoint /srv/line; mountpoint /srv/unit; sync; fsfreeze -f /srv/line; fsfreeze -f /srv/unit
"""


def dump_findings(node):
    found = json.loads(node.run("enforcer status --json", 120).out)["findings"]
    return [each["subject"] for each in found if each["code"] == "dump-needs-lease"]


def test_a_crash_saves_its_dump_and_reboots_without_a_write_to_a_leased_disk(request, monkeypatch):
    monkeypatch.setattr(stack_site, "PACKAGES", (*stack_site.PACKAGES, *PACKAGES))
    monkeypatch.setattr(debian, "Debian", functools.partial(debian.Debian, append=RESERVE))  # it spares a boot
    with stack_site.stack_site(request.config.getoption("--kernel"), DISKS, 1) as site:
        (node,), kernel = site.nodes, site.lab.kernel
        for path, text in (FILES | server.PATIENT).items():
            node.put(path, text)
        site.sh(node, f"grep -F '{RESERVE}' /etc/default/grub.d/kdump-tools.cfg; {CREATE}")
        store = f'[store]\nkind = "etcd"\ncluster = "lab"\nendpoints = {json.dumps(site.lab.etcd_urls)}\n'
        node.put("/etc/enforcer/enforcer.toml", store)
        site.sh(node, "systemctl enable --now enforcerd")
        site.sh(node, "echo KDUMP_COREDIR=/srv/line/dumps >> /etc/default/kdump-tools")
        pace.until(300, lambda: dump_findings(node) == ["/srv/line/dumps"], "the target is no finding", every_s=2)
        site.sh(node, "sed -i '$d' /etc/default/kdump-tools")
        image = f"vmlinuz-{kernel.version}"
        node.put(f"/boot/{image}", (kernel.config.parent / image).read_bytes())
        node.put("/root/small", gzip.compress(node.initramfs.read_bytes()))
        site.sh(node, LOAD)  # the frozen filesystems write no more, so each later write is one of the crash kernel
        with site.writes_of(node) as written:
            node.spawn("sleep 1; echo c > /proc/sysrq-trigger")
            limit = pace.Limit(900)
            while node.alive and not limit.over() and "Out of memory" not in node.console.read_text(errors="replace"):
                time.sleep(2)
        console = node.console.read_text(errors="replace")
        assert not node.alive and node.wait_gone() == "guest-reset" and "saved vmcore" in console, console[-4000:]
        assert written.keys() == {"own"} and written["own"] > 10
