# SPDX-License-Identifier: GPL-2.0-or-later
"""Two Debian 13 machines beside the array, ready for the package and ``enforcer setup --pair``.

Each has systemd, a watchdog, sanlock, and one path to a LUN with an empty ext4. The disk for the
leases is not on the array. Nothing here is saved for later runs.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import Any

from enforcer.model.default_paths import CONTROL_SOCKET
from enforcer.settings import StoreSettings
from enforcer.stores.sanlock.area import RecordArea
from tools.lab import debian, process
from tools.lab.cluster import NAME, WWN
from tools.lab.debian import Debian
from tools.lab.lab import Lab
from tools.lab.machines.disk import SharedDisk
from tools.lab.machines.vm import CommandFailed, LostVM
from tools.lab.san import fabric, keys
from tools.lab.san.cluster import add_array
from tools.lab.san.fabric import ISCSI
from tools.lab.san.initiator import Initiator
from tools.lab.systems import packaged, server

_PACKAGES = (*packaged.DEPENDS, "bpftool", "open-iscsi", "sg3-utils")
_TARGET = f"iscsiadm -m node -T {fabric.name(ISCSI)} -p {fabric.portal_address(ISCSI, 1)}:{fabric.PORT[ISCSI]},1"
LOG_IN = f"""
systemctl restart iscsid
{_TARGET} -o new
{_TARGET} -o update -n node.startup -v automatic
systemctl restart open-iscsi
"""
# The lab's udev looks only at disks and network cards. The driver comes first, or wdmd would load softdog.
SANLOCK = """
echo i6300esb > /etc/modules-load.d/watchdog.conf
modprobe i6300esb
apt-get -qq update
DEBIAN_FRONTEND=noninteractive apt-get -qq -y install sanlock
systemctl start wdmd sanlock
"""
_WATCHDOGS = 'for each in /sys/class/watchdog/*; do echo "$(<$each/identity): $(<$each/state)"; done'
_OF_THE_SYSTEM = "/var/log/journal /var/lib/dpkg /var/lib/apt /var/lib/systemd /var/cache /var/tmp"
_PRUNED = " ".join(f"-path {path} -prune -o" for path in _OF_THE_SYSTEM.split())
_FILES = f"""
find /etc /opt /srv /usr /var -xdev {_PRUNED} -name __pycache__ -prune -o ! -name .updated -print
find /etc -xdev -type f ! -name .updated -exec md5sum {{}} + | sed -E 's/^([0-9a-f]+)  (.*)/\\2 \\1/'
"""
# These come and go with a boot, or on demand.
_PASSING = re.compile(r"systemd-|modprobe@|run-credentials-|sys-|dbus|ldconfig|e2scrub|/run/credentials/")
_TOLD = """
systemctl --failed --no-pager; systemctl list-jobs --no-pager; findmnt -t ext4; sanlock client status
enforcer status; enforcer who -v; tail -n 8 /var/log/enforcer/audit.jsonl; tail -n 15 /var/log/sanlock.log
journalctl -b -n 120 -o short-monotonic --no-pager
"""


class DebianPair:
    """Commands raise CommandFailed and LostVM."""

    def __init__(self, lab: Lab, lease_disk: SharedDisk) -> None:
        self.lab = lab
        self.lease_disk = lease_disk
        installed = debian.image("trixie", _PACKAGES)
        self.nodes = [self._machine(number, installed) for number in fabric.NODES]
        self.array = add_array(lab, self.nodes)
        self.lun = self.array.create("lun", ISCSI, 128, lun=0)
        self.device = f"/dev/disk/by-id/{self.lun.lun}"
        self.lease_device = f"/dev/disk/by-id/{NAME}"

    def _machine(self, number: int, installed: Path) -> Debian:
        node = debian.switched_off(self.lab, installed, f"node{number}", ())
        node.qemu += ("-device", "i6300esb")
        return node

    def start(self) -> None:
        """Boot everything, log in, and make the filesystem."""
        self.lab.prepare()  # before the Debian machines are added, which have their own initramfs
        self.lab.nodes += self.nodes
        self.lab.start()
        self.array.begin()
        self.on_both(self._furnish)
        self.sh(self.nodes[0], f"mkfs.ext4 -qF -E nodiscard,lazy_itable_init=0 {self.device}")

    def _furnish(self, node: Debian) -> None:
        node.put("/etc/iscsi/initiatorname.iscsi", f"InitiatorName={fabric.name(ISCSI, node.name)}\n")
        self.sh(node, f"hostnamectl hostname {node.name}")
        server.connect(node)
        self.sh(node, SANLOCK + LOG_IN)
        self.sh(node, f"udevadm wait --timeout=300 {self.device} {self.lease_device}")

    def on_both(self, work: Callable[[Debian], object]) -> None:
        """Do the same work on both nodes at a time."""
        with ThreadPoolExecutor() as both:
            list(both.map(work, self.nodes))

    def sh(self, node: Debian, commands: str) -> str:
        """Run commands until one fails, and return their output. The lab's log gets both."""
        self.lab.say(f"{node.name}# {commands.strip()}")
        said = node.run(f"exec 2>&1 </dev/null; set -e\n{commands}", 900, check=True).out.strip()
        if said:
            self.lab.say(f"{node.name}: {said}")
        return said

    def ask(self, node: Debian, verb: str) -> dict[str, Any]:
        """Ask a node's daemon, without the cost of the command. The answer is empty if nobody gives one."""
        request = {"call": str(CONTROL_SOCKET), "line": json.dumps({"schema": 1, "verb": verb}), "within_s": 20}
        return dict(json.loads(node.ask(request, 30)["line"] or "{}").get("data") or {})

    def joined(self) -> list[int]:
        """List the host ids that the disk shows in the lock space. Raises StoreUnavailable."""
        deltas = RecordArea(str(self.lease_disk.image), StoreSettings().cluster, timed_access=nullcontext).deltas()
        return [number for number, delta in deltas.items() if delta.timestamp]

    def watchdogs(self, node: Debian) -> list[str]:
        """Name each watchdog, with "active" or "inactive"."""
        return _lines(node, _WATCHDOGS)

    def state(self, node: Debian, aspect: str) -> set[str]:
        """Describe one aspect of a node, without the help of the product."""
        match aspect:
            case "mounts":
                found = _lines(node, "findmnt -rn -o TARGET,FSTYPE")
            case "units":
                listed = _lines(node, "systemctl list-units --plain --no-legend -t service,socket,timer,path,mount")
                found = [" ".join(line.split()[:3]) for line in listed]  # name, load state, active state
            case "BPF programs":
                programs = json.loads(node.run("bpftool --json prog show", 120, check=True).out)
                named = (f"{each.get('name', 'unnamed')} {each['type']}" for each in programs)
                found = [name for name in named if not name.startswith("sd_")]  # systemd has its own for each unit
                found += _lines(node, "find /sys/fs/bpf")
            case "lock spaces":
                found = _lines(node, "sanlock client gets")
            case "watchdog":
                found = self.watchdogs(node)
            case "keys":
                found = [str(keys.read(Initiator(node), self.lun))]
            case _:
                found = _lines(node, _FILES)
        return {line for line in found if line.strip() and not _PASSING.match(line)}

    def diagnosis(self) -> str:
        """Tell what each node has to say, whether it still runs or not."""
        parts = []
        for node in self.nodes:
            try:
                said = node.run(f"exec 2>&1; {_TOLD}", 300).out + str(keys.read(Initiator(node), self.lun))
            except (LostVM, CommandFailed) as error:
                said = str(error)
            parts.append(f"===== {node.name}\n{said}\n-- its console:\n{process.tail(node.console, 40)}")
        return "\n".join(parts)


def _lines(node: Debian, command: str) -> list[str]:
    return node.run(command, 600, check=True).out.splitlines()


@contextmanager
def debian_pair(kernel: str = "6.12") -> Iterator[DebianPair]:
    """Start a pair without mount-enforcer. Raises ImageError, LostVM, CommandFailed."""
    with ExitStack() as stack:
        lease_disk = SharedDisk("leases", 68 << 20, wwn=WWN, serial="LEASES")
        lab = Lab(kernel, 0, [lease_disk], etcd=False)
        stack.callback(lab.stop)
        made = DebianPair(lab, lease_disk)
        try:
            made.start()
        except CommandFailed as error:
            error.add_note(made.diagnosis())
            raise
        yield made
