# SPDX-License-Identifier: GPL-2.0-or-later
"""A Debian 12 node goes from ``make install`` of version 0.6.0 to the package, and then to the Python of Debian 13."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tools.lab import debian, kernels, pace, variants
from tools.lab.systems import packaged, server
from tools.lab.systems.packaged import FSTAB, OWN, UNITS, Site


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with packaged.site("bookworm", "6.12") as made:
        yield made


def test_the_package_takes_over_from_make_install_while_a_filesystem_is_mounted(site: Site, tmp_path: Path) -> None:
    wheel = server.bring_wheel(site.node, variants.released_0_6(tmp_path))
    site.node.put("/root/old.tar", subprocess.check_output(["tar", "-cC", tmp_path, "."]))
    site.sh("mkdir /root/old && tar -xf /root/old.tar -C /root/old")
    site.node.run(f"/root/old/tools/packaging/install.sh {wheel}", 900, check=True, env=server.MAKE_INSTALL)
    site.configure()
    site.node.put("/etc/fstab", FSTAB.replace("enforcer-prepare@srv-db", "enforcerd"))  # as an old manual has it
    site.sh(f"systemctl enable --now {UNITS} && test -b /dev/disk/by-id/wwn-{OWN:#x}")
    pace.until(120, lambda: site.node.run("systemctl start /srv/db", 120).ok, "it is not mounted", every_s=3)
    site.sh("systemd-mount -t tmpfs -p Requires=enforcerd.service tmpfs /srv/a-b")
    before = site.leases()
    said = site.install()
    assert "/opt/mount-enforcer" in said and "srv-db.mount" in said and "enforcer-prepare@" in said
    assert site.leases() == before, "a restart of the daemon would have unmounted it"
    assert "srv-a\\x2db.mount" in said
    site.node.put("/etc/fstab", FSTAB)
    site.sh("systemctl daemon-reload && systemctl restart enforcerd")
    assert "have taken over" in site.sh("journalctl -b -u enforcerd")
    site.sh("! pgrep -f '/opt/[m]ount-enforcer' && ! ls /usr/share/man/man8/enforcer.8 && enforcer selftest")
    assert site.leases() == before and len(before) == 1 and site.refuses()


def test_after_the_change_of_python_the_node_boots_and_enforces(site: Site, tmp_path: Path) -> None:
    by_pip = "/opt/mount-enforcer/bin"
    site.sh(f"{by_pip}/pip install --no-compile --no-deps {server.bring_own_wheel(site.node)}")
    site.sh(f"{by_pip}/enforcer setup --root /opt --prefix /mount-enforcer")  # its units stay out of the way
    (tmp_path / "status").write_bytes(site.node.get("/var/lib/dpkg/status"))
    apt, before = kernels.Apt(tmp_path / "apt", ["trixie"]), site.leases()
    apt.update()
    for package in apt.download(["python3"], tmp_path / "status", tmp_path / "new"):
        site.node.put(f"/root/new/{package.name.replace('%', '')}", debian.plain(package.read_bytes()))
    site.sh("DEBIAN_FRONTEND=noninteractive apt-get -qy --no-install-recommends install /root/new/*.deb")
    assert site.sh("python3 -V").startswith("Python 3.13") and site.leases() == before and site.refuses()
    site.node.reboot(600)
    site.sh("mountpoint /srv/db && ls -l /proc/$(cat /run/enforcer/enforcerd.lock)/exe | grep python3.13")
    assert site.refuses() and len(site.leases()) == 1
    site.sh(f"{by_pip}/python -V | grep 3.13 && {by_pip}/enforcer audit -n 1")
