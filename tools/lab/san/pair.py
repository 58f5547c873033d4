# SPDX-License-Identifier: GPL-2.0-or-later
"""Two nodes on the SAN without etcd, ready for ``enforcer setup --pair``.

The guests have no systemd, so a script stands in for systemctl. It starts the real wdmd, sanlock and daemons.
"""

from __future__ import annotations

from tools.lab.cluster import NAME, WWN
from tools.lab.disk import SharedDisk
from tools.lab.san.array import Volume
from tools.lab.san.cluster import San
from tools.lab.san.fabric import ISCSI
from tools.lab.san.initiator import Initiator
from tools.lab.vm import Node, Result

POLICY = f"""
[defaults]
deadline       = "30s"
multi_attached = "permit"

[[rule]]
id    = "san"
on    = ["mount", "swap", "write-open", "dm-load", "loop"]
match = {{ device = ["{Volume("lun", ISCSI, 0).lun}"] }}
"""
SYSTEMCTL = """#!/bin/bash
verb=$1
for unit in "$@"; do
    case $verb:$unit in
    show:wdmd | show:sanlock | show:enforcer*) echo loaded ;;
    enable:wdmd) pgrep -x wdmd >/dev/null || wdmd || exit ;;
    enable:sanlock) pgrep -x sanlock >/dev/null || (. /etc/default/sanlock && sanlock daemon $sanlock_opts) || exit ;;
    restart:enforcer*)
        program=${unit#enforcer-}
        lock=/run/enforcer/$program.lock
        flock -n $lock true || { kill $(cat $lock); flock $lock true; }
        setsid -f /bin/bash /run/start-$program ;;
    esac
done
"""


class Pair(San):
    """Each node has a watchdog, and enforces alone with the sqlite store. ``lease_disk`` is blank."""

    def __init__(self, kernel: str = "6.12", *, save: bool = True) -> None:
        super().__init__(kernel, store="sqlite", policy=POLICY, save=save)
        self.initiators = {node: Initiator(node, quick=True) for node in self.nodes}

    def _disks(self) -> list[SharedDisk]:
        """The leases are not on the array: sanlock reads 3 MiB for each change, and emulated iSCSI needs seconds."""
        self.lease_disk = SharedDisk("leases", 68 << 20, wwn=WWN, serial="LEASES")
        return [self.lease_disk]

    def _log_in(self, node: Node) -> None:
        initiator = self.initiators[node]
        initiator.begin()
        initiator.login(ISCSI)
        initiator.wait_for(self.lun)

    def set_up(self, node: Node, host_id: int) -> Result:
        """Run the command as an administrator does after installing sanlock."""
        node.put("/run/bin/systemctl", SYSTEMCTL, 0o755)
        node.run("modprobe softdog && mkdir -p /dev/shm", check=True)
        device = node.device(self.lease_disk)
        # The disk was there before udev ran. sanlock opens it through the group.
        node.run(f"chgrp disk {device} && chmod 660 {device}", check=True)
        node.run(f"mkdir -p /dev/disk/by-id && ln -sf {device} /dev/disk/by-id/{NAME}", check=True)
        command = self.cli(f"setup --pair {device} --host-id {host_id} --reserve {self.lun.lun} --yes")
        return node.run(f"export PATH=/run/bin:$PATH; {command}", 300)
