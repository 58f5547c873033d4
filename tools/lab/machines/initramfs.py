# SPDX-License-Identifier: GPL-2.0-or-later
"""A small initramfs that turns the host's own programs into a throw-away guest.

virtme-ng does this too, and was left aside: it starts udev when it finds one (17 of 25 seconds of an emulated
boot are coldplug), it can be kept from that only by a second ``-append`` that overrides its own, and what is
needed instead is the shell script below. The root is a tmpfs; programs, modules and the checkout come from the
images of ``images.py``. Without udev, a test loads its modules by name.

The archive holds busybox, one script and the modules that lead to the root, in dependency order. It is
written in cpio's "newc" form right here: one format, forty lines, no dependency.
"""

from __future__ import annotations

import gzip
import lzma
import os
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from tools.lab.kernels import Kernel
from tools.lab.machines.images import CHECKOUT

# What leads to the root, to the agent's port, to the network, to the shared disks. Built-in ones are skipped.
MODULES = (
    "virtio_pci",
    "virtio_console",
    "virtio_blk",
    "crc32c_generic",
    "erofs",
    "overlay",
    "9pnet_virtio",
    "9p",
    "virtio_scsi",
    "sd_mod",
    "virtio_net",
    "fuse",
)
PERHAPS = ("crc32c_generic",)  # erofs asks for it by a soft dependency; newer kernels have it in the kernel's library
BUSYBOX = Path("/bin/busybox")

INIT = """\
#!/bin/busybox sh
# Stage 1, in the initramfs: modules, the images, a root made of them. Then stage 2 in that root.
b=/bin/busybox
$b mount -t proc proc /proc; $b mount -t sysfs sys /sys; $b mount -t devtmpfs dev /dev
while read m; do $b insmod /m/$m || $b echo "lab: module $m failed"; done < /order
$b mount -t tmpfs -o mode=755 root /r
image() { # NAME: the disk that carries this image
  for d in /sys/block/vd*; do case $($b cat $d/serial) in $1.*) $b echo /dev/${d##*/};; esac; done
}
cd /r
$b mkdir -p proc sys dev run usr etc home srv mnt media opt tmp .image .etc .work
$b mkdir -p var/lib var/log var/cache var/tmp var/spool
$b mkdir -p -m 700 root; $b chmod 1777 tmp var/tmp; $b ln -s /run var/run; $b ln -s /run/lock var/lock
for d in bin sbin lib lib64; do $b ln -s usr/$d $d; done
$b mount -t erofs -o ro $(image programs) .image || { $b echo "lab: no programs"; $b poweroff -f; }
$b mount --bind .image/usr usr
$b mount -t overlay -o lowerdir=.image/etc,upperdir=.etc,workdir=.work lab etc
$b mount -t tmpfs -o mode=755 run run
$b rm -rf etc/enforcer # what the host's own enforcerd is told
$b mkdir -p usr/lib/modules 2>/dev/null || { # the host has none
  $b mkdir .lib .lib-work
  $b mount -t overlay -o lowerdir=.image/usr/lib,upperdir=.lib,workdir=.lib-work lab usr/lib
  $b mkdir -p usr/lib/modules
}
$b mount -t tmpfs modules usr/lib/modules
$b mkdir -p usr/lib/modules/$($b uname -r) .@CHECKOUT@
$b mount -t erofs -o ro $(image modules) usr/lib/modules/$($b uname -r)
$b mount -t erofs -o ro $(image checkout) .@CHECKOUT@
for d in proc sys dev; do $b mount --move /$d /r/$d; done
exec $b switch_root /r /bin/busybox sh -c "$($b cat /stage2)"
"""

STAGE2 = """\
b=/bin/busybox
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root TERM=linux LANG=C.UTF-8
$b mkdir -p /dev/pts /dev/shm /run/lab /run/lock /run/lvm
$b mount -t devpts devpts /dev/pts
$b mount -t tmpfs shm /dev/shm
$b mount -t securityfs securityfs /sys/kernel/security
$b mount -t cgroup2 cgroup2 /sys/fs/cgroup
$b mount -t bpf bpf /sys/fs/bpf
$b mount -t debugfs debugfs /sys/kernel/debug
$b mount -t tracefs tracefs /sys/kernel/tracing
$b mount -t fusectl fusectl /sys/fs/fuse/connections
for a in $($b cat /proc/cmdline); do case $a in lab.*) eval "${a#lab.}";; esac; done
$b rm -f /etc/fstab /etc/mtab
$b ln -s /proc/mounts /etc/mtab
$b hostname $node
echo $node > /etc/hostname
echo "127.0.0.1 localhost $node" > /etc/hosts
$b printf '%s' "$node" | $b md5sum | $b cut -c1-32 > /etc/machine-id
$b ip link set lo up
for a in $(echo $ip | $b tr , " "); do $b ip link set ${a%%:*} up; $b ip addr add ${a#*:} dev ${a%%:*}; done
for a in $(echo $arp | $b tr , " "); do /sbin/ip neigh add ${a%%-*} lladdr ${a#*-} nud permanent dev eth0; done
/usr/bin/python3 -I -S -B @AGENT@ &
while $b kill -0 $! 2>/dev/null; do wait $!; done
echo "lab: the agent is gone"
$b poweroff -f
"""


def load_order(dep: str, builtin: str, wanted: Sequence[str]) -> list[str]:
    """Paths of the wanted modules and of all they need, needed ones first; built-in ones are left out.

    modules.dep lists for each module everything that it needs, the deepest last.
    """
    needs: dict[str, list[str]] = {}
    path_of: dict[str, str] = {}
    for line in dep.splitlines():
        path, _, rest = line.partition(":")
        needs[path] = rest.split()
        path_of[_name(path)] = path
    built_in = {_name(path) for path in builtin.split()}
    order: list[str] = []
    for name in wanted:
        name = name.replace("-", "_")
        if name not in path_of:
            if name in built_in or name in PERHAPS:
                continue
            raise FileNotFoundError(f"this kernel has no module {name}")
        for path in (*reversed(needs[path_of[name]]), path_of[name]):
            if path not in order:
                order.append(path)
    return order


def _name(path: str) -> str:
    return path.rpartition("/")[2].split(".ko")[0].replace("-", "_")


def plain_module(path: Path) -> bytes:
    """A module's ELF image, however it is packed: a busybox insmod takes nothing else."""
    data = path.read_bytes()
    if path.suffix == ".xz":
        return lzma.decompress(data)
    if path.suffix == ".gz":
        return gzip.decompress(data)
    if path.suffix == ".zst":
        return subprocess.run(["zstd", "-dcq"], input=data, check=True, capture_output=True).stdout
    return data


def cpio(files: Mapping[str, tuple[int, bytes]]) -> bytes:
    """An archive in cpio's newc form: path -> (mode, contents). Directories have no contents."""
    out = bytearray()
    entries = [*files.items(), ("TRAILER!!!", (0, b""))]
    for number, (name, (mode, data)) in enumerate(entries, 1):
        encoded = name.encode() + b"\0"
        fields = (number, mode, 0, 0, 1, 0, len(data), 0, 0, 0, 0, len(encoded), 0)
        out += b"070701" + b"".join(b"%08X" % field for field in fields) + encoded
        out += b"\0" * (-len(out) % 4)
        out += data
        out += b"\0" * (-len(out) % 4)
    return bytes(out)


def build(kernel: Kernel, target: Path) -> Path:
    """Write this checkout's initramfs for that kernel; not compressed, for a guest would pay for it."""
    dep = (kernel.modules / "modules.dep").read_text()
    order = load_order(dep, (kernel.modules / "modules.builtin").read_text(), MODULES)
    init = INIT.replace("@CHECKOUT@", str(CHECKOUT))
    stage2 = STAGE2.replace("@AGENT@", str(CHECKOUT / "tools/lab/machines/agent.py"))
    files: dict[str, tuple[int, bytes]] = {}
    for directory in ("bin", "m", "r", "proc", "sys", "dev"):
        files[directory] = (0o040755, b"")
    files["bin/busybox"] = (0o100755, BUSYBOX.read_bytes())
    files["init"] = (0o100755, init.encode())
    files["stage2"] = (0o100644, stage2.encode())
    names = [_name(path) + ".ko" for path in order]
    files["order"] = (0o100644, "".join(name + "\n" for name in names).encode())
    for name, path in zip(names, order, strict=True):
        files[f"m/{name}"] = (0o100644, plain_module(kernel.modules / path))
    handle, temporary = tempfile.mkstemp(dir=target.parent)
    with os.fdopen(handle, "wb") as file:
        file.write(cpio(files))
    Path(temporary).rename(target)
    return target
