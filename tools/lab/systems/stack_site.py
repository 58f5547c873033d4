# SPDX-License-Identifier: GPL-2.0-or-later
"""Debian 13 machines that see their LUNs from power-on, and boot with Debian's own initramfs.

After their first boot they run with all of Debian's units and udev rules, and with systemd's own time limits.
"""

from __future__ import annotations

import gzip
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from enforcer.boot.hold import initramfs as images_of_boot
from tools.lab import debian
from tools.lab.debian import Debian
from tools.lab.kubernetes.site import package
from tools.lab.lab import Lab
from tools.lab.machines import initramfs, network
from tools.lab.machines.disk import SharedDisk
from tools.lab.machines.vm import Node
from tools.lab.systems import bytecode, packaged, real_initramfs, server

PACKAGES = (
    *packaged.DEPENDS,
    *("lvm2", "mdadm", "thin-provisioning-tools", "initramfs-tools", "busybox", "dracut-core"),
    *("multipath-tools", "multipath-tools-boot", "cryptsetup", "systemd-cryptsetup", "bcache-tools", "zstd"),
)
# The hook finds no devices on the host, and so takes the last list of the system's stacks. That is the guest's.
_OF_INITRAMFS = """
cd /; ours=$(dpkg -L mount-enforcer | grep -E '(hold(\\.rules|\\.sh|/module-setup\\.sh)?|enforcer/image)$' | cut -c 2-)
tar -cf /run/files.tar --ignore-failed-read etc/udev etc/lvm etc/mdadm etc/multipath* etc/fstab etc/crypttab \
    etc/dracut* $ours 2> /dev/null
[ ! -e /usr/lib/enforcer/image ] || /usr/lib/enforcer/image list
"""
_SETTINGS = re.compile(r".*(\.conf|/6[^/]*\.rules|/dracut-lib\.sh|enforcer/image|enforcer-system)|scripts/.*|init")
_BOOTED = """
systemctl is-system-running --wait; udevadm settle
while systemctl -q is-active 'lvm-activate-*'; do sleep 1; done  # no target waits for LVM's own activations
"""
_TOLD = """
systemctl --failed --no-pager; systemctl list-jobs --no-pager; cat /proc/mdstat; dmsetup ls
cat /etc/udev/enforcer-hold.conf; enforcer status; enforcer audit | tail -n 20
journalctl -b -n 120 -o short-monotonic --no-pager
"""


class StackSite:
    """Commands raise CommandFailed and LostVM."""

    def __init__(self, lab: Lab, count: int, more: Sequence[str] = ()) -> None:
        self.lab = lab
        self.image = debian.image("trixie", (*PACKAGES, *more), offered=())
        ports = [member.client_port for member in lab.etcd.members] if lab.etcd else []
        self.nodes: list[Debian] = []
        for number in range(1, count + 1):
            card = network.etcd_network(number, lab.workdir, ports)
            node = debian.switched_off(lab, self.image, f"node{number}", (card,))
            node.disks = tuple(disk for disk in node.disks if not disk.nodes or number in disk.nodes)
            self.nodes.append(node)
        self.initramfs = f"/boot/initrd.img-{lab.kernel.version}"

    def start(self, built: Callable[[], bytes] = package) -> None:
        """Boot the machines with the lab's initramfs, and install the package. No daemon runs yet."""
        self.lab.nodes += self.nodes
        with ThreadPoolExecutor() as beside:
            building = beside.submit(built)
            compiling = beside.submit(lambda: bytecode.of(building.result()))
            self.lab.start()
            self.on_all(lambda node: self._install(node, building.result(), compiling.result()))

    def _install(self, node: Debian, built: bytes, compiled: bytes) -> None:
        name = node.name.replace("node", "node-")
        node.put("/etc/machine-id", node.uuid.replace("-", "") + "\n")
        node.put("/root/mount-enforcer.deb", built)
        server.connect(node)
        bytecode.bring(node, compiled)
        self.sh(node, f"rm {' '.join(server.PATIENT)}; echo {name} > /etc/hostname; hostname {name}")
        self.sh(node, "dpkg --no-triggers -i /root/mount-enforcer.deb")

    def on_all(self, work: Callable[[Debian], object]) -> None:
        """Do the same work on all nodes at a time."""
        with ThreadPoolExecutor() as beside:
            list(beside.map(work, self.nodes))

    def sh(self, node: Node, commands: str, *, check: bool = True) -> str:
        """Run commands until one fails, and return their output. The lab's log gets both."""
        self.lab.say(f"{node.name}# {commands.strip()}")
        script = f"exec 2>&1 </dev/null; export LVM_SUPPRESS_FD_WARNINGS=1; {'set -e' * check}\n{commands}"
        said = node.run(script, 900, check=check).out.strip()
        if said:
            self.lab.say(f"{node.name}: {said}")
        return said

    def rebuild(self, node: Debian, tool: str, files: Mapping[str, str | bytes] | None = None) -> None:
        """Build the initramfs of a node's next boots from its files. The host needs seconds. Raises ImageError.

        The tool is "initramfs-tools", "dracut" or "zfs-initramfs". It also gets the ``files``, by their paths.
        The guest's /boot gets the image without its programs and drivers, because it would need minutes for those.
        """
        files = {real_initramfs.LAST_LIST: node.run(_OF_INITRAMFS, 120, check=True).out, **(files or {})}
        made = real_initramfs.build(self.image, self.lab.kernel, tool, files, node.get("/run/files.tar"))
        node.initramfs = self.lab.workdir / f"{node.name}.real"
        node.initramfs.write_bytes(real_initramfs.with_agent(self.lab.kernel, made))
        settings = {path: (0o100644, data) for path, data in images_of_boot.read(node.initramfs, _SETTINGS).items()}
        node.put(self.initramfs, gzip.compress(initramfs.cpio(settings)))

    def switch_off(self, node: Debian) -> None:
        """Shut a node down in good order."""
        node.spawn("systemctl poweroff")
        node.wait_gone(600)

    def boot(self, node: Debian, switches: str = "", root: str = "") -> str:
        """Boot a node, after a shutdown if it runs. Returns its state, such as "running" or "degraded"."""
        if node.alive:
            self.switch_off(node)
        node.append = f"root={root or f'/dev/disk/by-id/virtio-root.{node.name}'} rw {switches}"
        self.lab.say(f"{node.name} boots with {node.append}")
        node.start(wait=False)
        Node.wait_up(node, 600)  # Debian's own method demands that no unit fails
        return self.sh(node, _BOOTED, check=False)

    @contextmanager
    def writes_of(self, node: Debian) -> Iterator[dict[str, int]]:
        """Count a node's writes at the storage, by disk. The result is there when the ``with`` has ended."""
        marks, found = [(disk, disk.mark()) for disk in self.lab.disks], dict[str, int]()
        yield found
        found |= {disk.name: count for disk, mark in marks if (count := len(disk.writes_of(node, since=mark)))}

    def stacks(self, node: Debian) -> set[str]:
        """Name the md arrays that a node has, and its maps that have metadata of their own."""
        maps = "dmsetup table | sed -En 's/: [0-9]+ [0-9]+ (thin|thin-pool|raid|snapshot|snapshot-origin) .*//p'"
        arrays = (
            "for each in $(grep -o '^md[0-9]*' /proc/mdstat); do mdadm -DY /dev/$each | sed -n 's/MD_NAME=.*:/md:/p'"
        )
        return set(node.run(f"{maps}; {arrays}; done", 120, check=True).out.split())

    def diagnosis(self) -> str:
        """Tell what each running node has to say."""
        running = (node for node in self.nodes if node.alive)
        return "\n".join(f"===== {node.name}\n{node.run(f'exec 2>&1; {_TOLD}', 300).out}" for node in running)


@contextmanager
def stack_site(
    kernel: str,
    disks: Sequence[SharedDisk],
    nodes: int = 2,
    built: Callable[[], bytes] = package,
    more: Sequence[str] = (),
) -> Iterator[StackSite]:
    """``built()`` returns the package. ``more``: further ones of Debian. Raises ImageError, CommandFailed, LostVM."""
    lab = Lab(kernel, 0, disks)
    try:
        made = StackSite(lab, nodes, more)
        made.start(built)
        yield made
    finally:
        lab.stop()
