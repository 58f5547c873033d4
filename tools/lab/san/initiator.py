# SPDX-License-Identifier: GPL-2.0-or-later
"""A node's side of the SAN: udev, open-iscsi, multipathd and nvme-cli. By default, with their own time limits."""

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
_QUICK_MULTIPATH = "defaults {\n polling_interval 2\n max_polling_interval 4\n fast_io_fail_tmo 2\n}\n"
_QUICK_ISCSID = "node.conn[0].timeo.noop_out_interval = 2\nnode.conn[0].timeo.noop_out_timeout = 4\n"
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
    ISCSI: "iscsiadm -m session --rescan",
    NVME: "set -e; for each in /sys/class/nvme/nvme*; do nvme ns-rescan /dev/${each##*/}; done",
}
_RESIZE = "set -e; udevadm settle; for m in $(multipathd show maps raw format %n); do multipathd resize map $m; done"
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

    def __init__(self, node: Node, *, quick: bool = False) -> None:
        """``quick``: it notices within seconds that a path has gone or is back."""
        self.node, self._quick = node, quick

    def begin(self) -> None:
        """Give a node that has booted its identity, and start its daemons."""
        node = self.node
        node.put("/etc/iscsi/initiatorname.iscsi", f"InitiatorName={fabric.name(ISCSI, node.name)}\n")
        node.put("/etc/iscsi/iscsid.conf", _QUICK_ISCSID if self._quick else "")
        node.put("/etc/nvme/hostnqn", fabric.name(NVME, node.name) + "\n")
        node.put("/etc/nvme/hostid", f"{uuid.uuid5(uuid.UUID(node.uuid), NVME)}\n")
        node.put("/etc/multipath.conf", MULTIPATH_CONF + (_QUICK_MULTIPATH if self._quick else ""))
        node.run(_DAEMONS, 120, check=True)
        self.start_multipathd()

    def start_multipathd(self) -> None:
        self.node.spawn(MULTIPATHD)
        pace.until(60, lambda: "idle" in self.node.run("multipathd show daemon").out, "multipathd does not start")

    def configure(self, sections: str) -> None:
        """Add to the settings of multipathd, and have it read them."""
        self.node.run("cat >>/etc/multipath.conf && multipathd reconfigure", stdin=sections.encode(), check=True)

    def login(self, transport: str, *portals: int) -> None:
        """Log in to these portals, or to all."""
        for portal in portals or fabric.PORTALS[transport]:
            address = fabric.portal_address(transport, portal)
            if transport == ISCSI:
                command = f"{_iscsiadm(portal)} -o new && {_iscsiadm(portal)} --login"
            else:
                command = f"nvme connect -t tcp -a {address} -s {fabric.PORT[NVME]} -n {fabric.name(NVME)}"
                command += " --reconnect-delay 2" if self._quick else ""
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
        self.node.run(_RESCAN[transport], 120, check=True)
        if transport == ISCSI:  # multipathd refuses to resize a new map until udev has told it of that
            pace.until(60, lambda: self.node.run(_RESIZE, 120).ok, "multipathd does not resize its maps", every_s=1)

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
