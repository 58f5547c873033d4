# SPDX-License-Identifier: GPL-2.0-or-later
"""A node's side of the SAN: udev, open-iscsi, multipathd and nvme-cli. By default, with their own time limits."""

from __future__ import annotations

import uuid
from collections.abc import Iterator

from tools.lab import pace
from tools.lab.machines.vm import Node
from tools.lab.san import fabric
from tools.lab.san.array import Volume
from tools.lab.san.fabric import ISCSI, NVME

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
# These rules start nine programs for each event of a path. Without them, scsi_id tells who a disk is.
_QUICK_UDEV = "mkdir -p /run/udev/rules.d && touch /run/udev/rules.d/55-scsi-sg3_id.rules"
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


class Initiator:
    """Commands raise CommandFailed, and waits raise TooLate."""

    def __init__(self, node: Node, *, quick: bool = False) -> None:
        """``quick``: it notices within seconds that a path has gone or is back, and udev does less."""
        self.node, self._quick = node, quick

    def begin(self) -> None:
        """Give a node that has booted its identity, and start its daemons."""
        node = self.node
        node.put("/etc/iscsi/initiatorname.iscsi", f"InitiatorName={fabric.name(ISCSI, node.name)}\n")
        node.put("/etc/iscsi/iscsid.conf", _QUICK_ISCSID if self._quick else "")
        node.put("/etc/nvme/hostnqn", fabric.name(NVME, node.name) + "\n")
        node.put("/etc/nvme/hostid", f"{uuid.uuid5(uuid.UUID(node.uuid), NVME)}\n")
        node.put("/etc/multipath.conf", MULTIPATH_CONF + (_QUICK_MULTIPATH if self._quick else ""))
        node.run((_QUICK_UDEV if self._quick else "") + _DAEMONS, 120, check=True)
        self.start_multipathd()

    def start_multipathd(self) -> None:
        self.node.spawn(MULTIPATHD)
        pace.until(60, lambda: "idle" in self._multipathd("show daemon"), "multipathd does not start")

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

    @staticmethod
    def disk(portal: int, lun: int) -> str:
        """The link that udev makes for one path of iSCSI."""
        address = f"{fabric.portal_address(ISCSI, portal)}:{fabric.PORT[ISCSI]}"
        return f"/dev/disk/by-path/ip-{address}-iscsi-{fabric.name(ISCSI)}-lun-{lun}"

    def disks(self, volume: Volume) -> list[str]:
        """The SCSI disks of a volume, one for each path. The paths of NVMe have no device nodes."""
        return list(self.node.ask({"disks": volume.wwid}, 60)["devices"]) if volume.transport == ISCSI else []

    def portals(self, volume: Volume) -> list[int]:
        """The portals by which I/O to a volume goes now, as multipathd or the NVMe driver has it."""
        return self.paths(volume.transport).get(self.device(volume), [])

    def paths(self, transport: str) -> dict[str, list[int]]:
        """The same for each ``device`` of a transport. It starts no process, because callers poll."""
        live = set(self._iscsi_paths() if transport == ISCSI else self._nvme_paths())
        portals = {portal: fabric.portal_address(transport, portal) for portal in fabric.PORTALS[transport]}
        return {device: [p for p, address in portals.items() if (device, address) in live] for device, _ in live}

    def settled(self) -> bool:
        """Tell whether udev has no event left."""
        return not self._texts("/run/udev/queue")

    def _iscsi_paths(self) -> Iterator[tuple[str, str]]:
        found = self._texts("/sys/class/scsi_host/*/device/session*/connection*/iscsi_connection/*/persistent_address")
        addresses = {path.split("/")[4]: address for path, address in found.items()}
        for row in map(str.split, self._multipathd('show paths raw format "%m %t %T %i"').splitlines()):
            if row[1:3] == ["active", "ready"]:
                yield f"/dev/mapper/{row[0]}", addresses.get(f"host{row[3].partition(':')[0]}", "")

    def _nvme_paths(self) -> Iterator[tuple[str, str]]:
        states, addresses = self._texts("/sys/class/nvme/*/state"), self._texts("/sys/class/nvme/*/address")
        for path, wwid in self._texts("/sys/class/nvme/*/nvme*c*n*/wwid").items():
            controller = path.rsplit("/", 2)[0]
            if states.get(f"{controller}/state") == "live":
                address = addresses.get(f"{controller}/address", "").split(",")[0]
                yield f"/dev/disk/by-id/nvme-{wwid}", address.removeprefix("traddr=")

    def _texts(self, pattern: str) -> dict[str, str]:
        return dict(self.node.ask({"texts": pattern}, 60)["texts"])

    def _multipathd(self, command: str) -> str:
        return str(self.node.ask({"multipathd": command}, 60)["text"])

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
