# SPDX-License-Identifier: GPL-2.0-or-later
"""Two nodes on the SAN without etcd, ready for ``enforcer setup --pair``.

The guests have no systemd, so a script stands in for systemctl. It starts the real wdmd, sanlock and daemons.
"""

from __future__ import annotations

from tools.lab.machines.vm import Node, Result
from tools.lab.san.array import Volume
from tools.lab.san.cluster import San
from tools.lab.san.fabric import ISCSI, SUBNET
from tools.lab.san.initiator import Initiator

POLICY = f"""
[defaults]
deadline       = "30s"
multi_attached = "permit"

[[rule]]
id    = "san"
on    = ["mount", "swap", "write-open", "dm-load", "loop"]
match = {{ device = ["{Volume("lun", ISCSI, 0).lun}"] }}
"""
# sanlock reads 1 MiB for each renewal. In small frames, emulation takes seconds for that.
_LARGE_FRAMES = (
    f"for card in $(ip -o -4 addr show to {SUBNET}.0/24 | cut -d' ' -f2); do ip link set $card mtu 60000; done"
)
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
    """Each node has a watchdog, and enforces alone with the sqlite store. ``lease_lun`` is blank."""

    def __init__(self, kernel: str = "6.12", *, save: bool = True) -> None:
        super().__init__(kernel, store="sqlite", policy=POLICY, save=save)
        self.initiators = {node: Initiator(node, quick=True) for node in self.nodes}

    def _first_volumes(self) -> None:
        super()._first_volumes()
        self.lease_lun = self.array.create("leases", ISCSI, 68, lun=1)

    def _log_in(self, node: Node) -> None:
        initiator = self.initiators[node]
        initiator.begin()
        initiator.configure("overrides {\n no_path_retry queue\n}\n")
        for machine in (node, self.array.machine):
            machine.run(_LARGE_FRAMES, check=True)
        initiator.login(ISCSI)
        for volume in (self.lun, self.lease_lun):
            initiator.wait_for(volume)

    def set_up(self, node: Node, host_id: int, options: str = "") -> Result:
        """Run the command as an administrator does after installing sanlock."""
        node.put("/run/bin/systemctl", SYSTEMCTL, 0o755)
        node.run("modprobe softdog && mkdir -p /dev/shm", check=True)
        device = f"/dev/disk/by-id/{self.lease_lun.lun}"
        self.restarts.expect(node, "enforcerd")
        command = self.cli(f"setup --pair {device} --host-id {host_id} --reserve {self.lun.lun} --yes {options}")
        return node.run(f"export PATH=/run/bin:$PATH; {command}", 300)
