# SPDX-License-Identifier: GPL-2.0-or-later
"""After ``systemctl poweroff``, the other node has only information about the silent one."""

from __future__ import annotations

import json

from tools.lab import pace
from tools.lab.machines.disk import SharedDisk
from tools.lab.systems.stack_site import stack_site

DISK = SharedDisk("lun0", 64 << 20, 0x5000C50015EA7D00)


def test_a_node_that_systemd_has_shut_down_is_no_warning_and_is_not_to_be_retired():
    with stack_site("6.12", [DISK]) as site:
        one, two = site.nodes
        setup = f"enforcer setup --cluster lab --etcd {site.lab.etcd_urls[0]}"
        site.sh(one, f"{setup} --new")
        site.sh(two, setup)
        device = f"/dev/disk/by-id/wwn-{DISK.wwn:#x}"

        def findings():
            return {each["code"]: each for each in json.loads(one.run("enforcer status --json", 300).out)["findings"]}

        pace.until(120, lambda: "Protected: " in site.sh(one, "enforcer status"), findings)
        site.sh(two, f"mkfs.ext4 -q {device}; mount {device} /mnt")
        site.switch_off(two)
        pace.until(90, findings, findings)
        assert [(code, each["severity"]) for code, each in findings().items()] == [("peer-shut-down", "info")]
        assert "retire" not in site.sh(one, "enforcer status --check; enforcer status --cluster --check")
        site.sh(one, f"mount {device} /mnt")
