# SPDX-License-Identifier: GPL-2.0-or-later
"""A node's side of the SAN: udev, open-iscsi, multipathd and nvme-cli, with their default time limits."""

from __future__ import annotations

import uuid

from tools.lab import pace
from tools.lab.san import fabric
from tools.lab.san.array import Volume
from tools.lab.san.fabric import ISCSI, NVME
from tools.lab.vm import Node

# Debian's default makes maps only of LUNs that somebody has listed. NVMe has the kernel's own multipath.
MULTIPATH_CONF = """defaults {
    find_multipaths no
}
blacklist {
    devnode "^(vd|nvme)"
}
"""
MULTIPATHD = "exec multipathd -d >>/run/multipathd.log 2>&1"
_DAEMONS = """
set -e
modprobe -a iscsi_tcp dm_multipath dm_service_time scsi_dh_alua nvme_tcp
rm -rf /etc/iscsi/nodes /etc/iscsi/send_targets /etc/multipath /etc/lvm/devices  # the host's own
mkdir -p /run/lock/iscsi
/lib/systemd/systemd-udevd --daemon
iscsid
"""
_RESCAN = {
    ISCSI: "set -e; iscsiadm -m session --rescan; udevadm settle;"
    " for map in $(multipathd show maps raw format %n); do multipathd resize map $map; done",
    NVME: "set -e; for each in /sys/class/nvme/nvme*; do nvme ns-rescan /dev/${each##*/}; done",
}
_ISCSI_PORTALS = """
import glob
result = []
for host in hosts:
    for path in glob.glob(f"/sys/class/scsi_host/host{host}/device/session*/connection*/iscsi_connection/*"):
        try:
            result.append(open(f"{path}/persistent_address").read().strip())
        except OSError:  # it has just gone
            pass
"""
_NVME_PORTALS = """
import glob
result = []
for path in glob.glob("/sys/class/nvme/nvme*/nvme*c*n*"):
    try:
        if open(f"{path}/wwid").read().strip() == wwid and open(f"{path}/../state").read().strip() == "live":
            result.append(open(f"{path}/../address").read().split(",")[0].removeprefix("traddr="))
    except OSError:  # it has just gone
        pass
"""


class Initiator:
    """Commands raise CommandFailed, and waits raise TooLate."""

    def __init__(self, node: Node) -> None:
        self.node = node

    def begin(self) -> None:
        """Give a node that has booted its identity, and start its daemons."""
        node = self.node
        node.put("/etc/iscsi/initiatorname.iscsi", f"InitiatorName={fabric.name(ISCSI, node.name)}\n")
        node.put("/etc/iscsi/iscsid.conf", "")
        node.put("/etc/nvme/hostnqn", fabric.name(NVME, node.name) + "\n")
        node.put("/etc/nvme/hostid", f"{uuid.uuid5(uuid.UUID(node.uuid), NVME)}\n")
        node.put("/etc/multipath.conf", MULTIPATH_CONF)
        node.run(_DAEMONS, 120, check=True)
        node.spawn(MULTIPATHD)
        pace.until(60, lambda: "idle" in node.run("multipathd show daemon").out, "multipathd does not start")

    def login(self, transport: str, *portals: int) -> None:
        """Log in to these portals, or to all."""
        for portal in portals or fabric.PORTALS[transport]:
            address = fabric.portal_address(transport, portal)
            if transport == ISCSI:
                command = f"{_iscsiadm(portal)} -o new && {_iscsiadm(portal)} --login"
            else:
                command = f"nvme connect -t tcp -a {address} -s {fabric.PORT[NVME]} -n {fabric.name(NVME)}"
            self.node.run(command, check=True)

    def logout(self, transport: str, *portals: int) -> None:
        """Log out of these portals, or of all."""
        for portal in portals or fabric.PORTALS[transport]:
            if transport == ISCSI:
                command = f"{_iscsiadm(portal)} --logout"
            else:
                found = f"grep -l traddr={fabric.portal_address(NVME, portal)}, /sys/class/nvme/*/address"
                command = f'nvme disconnect -d "$({found} | cut -d/ -f5)"'
            self.node.run(command, check=True)

    def rescan(self, transport: str) -> None:
        """Look for new LUNs and sizes, as an administrator does."""
        self.node.run(_RESCAN[transport], check=True)

    @staticmethod
    def device(volume: Volume) -> str:
        """The link that udev makes for the multipath map or the namespace."""
        if volume.transport == ISCSI:
            return f"/dev/mapper/3{volume.wwid.removeprefix('naa.')}"
        return f"/dev/disk/by-id/nvme-{volume.wwid}"

    def disks(self, volume: Volume) -> list[str]:
        """The SCSI disks of a volume, one for each path. The paths of NVMe have no device nodes."""
        return list(self.node.ask({"disks": volume.wwid}, 60)["devices"]) if volume.transport == ISCSI else []

    def portals(self, volume: Volume) -> list[int]:
        """The portals by which I/O to a volume goes now, as multipathd or the NVMe driver has it."""
        if volume.transport == ISCSI:
            rows = map(str.split, self.node.run("multipathd show paths raw format '%m %t %T %i'").out.splitlines())
            working = [self.device(volume).rpartition("/")[2], "active", "ready"]
            live = self.node.py(_ISCSI_PORTALS, hosts=[row[3].partition(":")[0] for row in rows if row[:3] == working])
        else:
            live = self.node.py(_NVME_PORTALS, wwid=volume.wwid)
        return [p for p in fabric.PORTALS[volume.transport] if fabric.portal_address(volume.transport, p) in live]

    def wait_for(self, volume: Volume, portals: tuple[int, ...] | None = None, timeout_s: float = 60) -> None:
        """Wait until I/O goes by exactly these portals, or by all, and udev has done its work."""
        wanted = list(fabric.PORTALS[volume.transport] if portals is None else portals)
        pace.until(
            timeout_s,
            lambda: self.portals(volume) == wanted,
            lambda: f"{self.node.name} has {volume.name} by the portals {self.portals(volume)}, not {wanted}",
            every_s=0.5,
        )
        if wanted:  # else udev may hang in a map that queues
            self.node.run(f"udevadm settle && test -e {self.device(volume)}", check=True)


def _iscsiadm(portal: int) -> str:
    address = f"{fabric.portal_address(ISCSI, portal)}:{fabric.PORT[ISCSI]},{portal}"
    return f"iscsiadm -m node -T {fabric.name(ISCSI)} -p {address}"
