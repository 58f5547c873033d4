# SPDX-License-Identifier: GPL-2.0-or-later
"""The clients of a cluster's service. Each line that one has seen on the disk must be there after every step."""

from __future__ import annotations

from tools.lab.debian import Debian
from tools.lab.ha.guides import HERE, PORT, TARGET
from tools.lab.ha.site import Site
from tools.lab.san import fabric

_LINES = "lines-of-"  # each node has a file, because appends of two nodes can overwrite each other on GFS2
# It stands for the application, which writes whenever its filesystem is there. The agent Filesystem may kill it.
_WRITER = f"""
import os, time
while True:
    try:
        file = os.open("{HERE}/{_LINES}" + os.uname().nodename, os.O_WRONLY | os.O_APPEND | os.O_SYNC)
    except FileNotFoundError:
        time.sleep(0.1)
        continue
    line = f"{{os.uname().nodename}}:{{time.time_ns()}}\\n"
    os.write(file, line.encode())
    os.close(file)
    print(line, end="", flush=True)
    time.sleep(1)
"""
_WRITTEN = "/run/written"
_AWAIT = f"""
import os, time
before = os.stat("{_WRITTEN}").st_size
while os.stat("{_WRITTEN}").st_size == before:
    time.sleep(0.1)
"""
_UNIT = f"""[Service]
ExecStart=/usr/bin/python3 -IS /root/writer.py
StandardOutput=append:{_WRITTEN}
Restart=always
"""
_ENABLE = f"""ln -sf ../writer.service /etc/systemd/system/multi-user.target.wants/; sync
: > {_WRITTEN}; systemctl -q start writer"""
_BY_NFS = """
modprobe nfsv3; mkdir -p /run/nfs; mount -i -t nfs -o vers=3,nolock,tcp,addr={0} {0}:{1} /run/nfs
echo {2} >> /run/nfs/remote; cat /run/nfs/remote; umount /run/nfs
"""
_BY_ISCSI = """
modprobe -a iscsi_tcp ext4; mkdir -p /run/lun /etc/iscsi /run/lock/iscsi
echo InitiatorName=iqn.2026-11.lab:client > /etc/iscsi/initiatorname.iscsi
pgrep -x iscsid >/dev/null || iscsid >/dev/null 2>&1
node="iscsiadm -m node -T {1} -p {0}:{3},1"; $node -o new; $node --login
until disk=$(ls /sys/class/iscsi_session/*/device/target*/*:1/block 2>/dev/null) && [ -b /dev/$disk ]; do sleep 1; done
mount -t ext4 /dev/$disk /run/lun; echo {2} >> /run/lun/remote; cat /run/lun/remote; umount /run/lun; $node --logout
"""


class Clients:
    """A writer on each node, and for an export the array's machine as well. A check raises AssertionError."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._local: set[str] = set()
        self._remote: set[str] = set()
        self._has_mount = site.guide.export != "iscsi"

    def start(self) -> None:
        for node in self._site.nodes if self._has_mount else ():
            node.put("/root/writer.py", _WRITER)
            node.put("/etc/systemd/system/writer.service", _UNIT)
            self._site.sh(node, f"! mountpoint -q {HERE} || touch {HERE}/{_LINES}node-{{1,2}}; {_ENABLE}")

    def remember(self, node: Debian) -> None:
        """Remember the lines that the node's writer has finished in this boot."""
        lines = node.get(_WRITTEN).decode().split("\n")[:-1] if self._has_mount else []
        self._local.update(lines)

    def await_write(self, node: Debian) -> None:
        """Wait for the node's next write. Raises CommandFailed."""
        node.py(_AWAIT, 180)
        self.remember(node)

    def check(self, node: Debian) -> None:
        """Write through this node, and find all earlier lines."""
        site = self._site
        if self._has_mount:
            self.await_write(node)
            assert self._local <= set(node.run(f"cat {HERE}/{_LINES}*", check=True).out.split()), (
                "written lines are lost"
            )
        if site.guide.export:
            self._remote.add(line := f"line-{len(self._remote)}")
            script, name = (_BY_NFS, HERE) if self._has_mount else (_BY_ISCSI, TARGET)
            address = fabric.node_address(site.nodes.index(node) + 1)
            assert self._remote <= set(site.sh(site.array.machine, script.format(address, name, line, PORT)).split())
