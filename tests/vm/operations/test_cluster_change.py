# SPDX-License-Identifier: GPL-2.0-or-later
"""The Debian package under systemd: a node loses its settings, and later moves to another cluster on purpose."""

from __future__ import annotations

import pytest

from tools.lab import pace
from tools.lab.systems import packaged
from tools.lab.systems.packaged import FSTAB, Site

SETTINGS = "/etc/enforcer/enforcer.toml"
WRITE = "mountpoint /srv/db && echo x > /srv/db/f && sync /srv/db/f"


def mount(site: Site) -> None:
    pace.until(180, lambda: site.node.run("systemctl start srv-db.mount", 120).ok, "it is not mounted", every_s=3)
    site.sh(WRITE)


def test_a_lost_file_moves_no_node_and_the_remedy_works_as_typed(request: pytest.FixtureRequest) -> None:
    with packaged.site("trixie", request.config.getoption("--kernel")) as site:
        site.install()
        site.configure()
        site.node.put("/etc/fstab", FSTAB)
        site.sh("systemctl daemon-reload && systemctl start enforcerd")
        mount(site)
        before = site.leases()

        site.sh(f"mv {SETTINGS} /root && systemctl restart enforcer-keeper enforcerd && {WRITE}")
        assert "cluster-changed" in site.sh("enforcer status") and site.leases() == before
        assert 'stays in the cluster "lab"' in site.sh("journalctl -b -u enforcerd")

        site.sh(f"sed '/^cluster/s/lab/other/' /root/enforcer.toml > {SETTINGS} && chmod 644 {SETTINGS}")
        assert "holds leases" in site.sh("! enforcer store confirm")
        assert 'uses the cluster "other"' in site.sh("enforcer drain && enforcer store confirm")
        site.sh("systemctl is-active enforcerd && systemctl is-active enforcer-keeper")
        mount(site)
        assert "cluster-changed" not in site.sh("enforcer status") and site.refuses()
        assert "may read the keys of other" in " ".join(site.sh("enforcer doctor").split())
