# SPDX-License-Identifier: GPL-2.0-or-later
"""A real Debian machine of the lab: a root of its own, systemd from the first process on, apt and pip.

    with debian.machine() as node:
        node.run("apt-get -qq update && apt-get -qq -y install make", 300, check=True)
        node.reboot()

What the machine changes stays on its disk until the ``with`` ends, over a reboot and a pulled plug too, and the next
machine begins anew. It has no network: apt and pip find what ``OFFERED`` and pyproject.toml name in /srv/packages.

The image is what Debian installs, and knows where its packages are. Everything else that the lab adds lies in /run for
the time of one boot: the agent, and masks for what an emulated CPU would spend its time on.
``python -m tools.lab.debian`` prepares the image, which takes two minutes, and the first machine does it too.
"""

from __future__ import annotations

import argparse
import fcntl
import hashlib
import lzma
import os
import shlex
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tools.lab import kernels, pace, prerequisites
from tools.lab.kernels import Kernel
from tools.lab.lab import Lab
from tools.lab.machines import images, initramfs, kvm
from tools.lab.machines.disk import SharedDisk
from tools.lab.machines.images import CHECKOUT, ImageError, digest, forget, hold
from tools.lab.machines.network import Network
from tools.lab.machines.vm import Node

RELEASES = {"trixie": "3.13", "bookworm": "3.11"}  # and their Python
# What an administrator's machine has beside the packages that dpkg calls essential.
MINIMAL = ("ca-certificates", "dbus", "e2fsprogs", "iproute2", "kmod", "procps", "python3", "systemd-sysv", "udev")
OFFERED = (*prerequisites.BUILD, "corosync", "sanlock")
LAYOUT = 1  # raise the number when an image is made in another way
CLONE = "/root/mount-enforcer"
DISK = "6G"  # of which the image takes 1 GB
_KEPT = 7  # images of a release: the areas use as many sets of packages

SETTINGS = {
    "etc/apt/sources.list": "deb [trusted=yes] file:/srv/packages ./\n",
    "etc/hostname": "debian\n",
    "etc/machine-id": f"{1:032x}\n",
    "etc/pip.conf": "[global]\nno-index = true\nfind-links = /srv/packages\n",
    # systemd takes a root without these for a new one, and spends its first boot on what dpkg has done already
    "etc/.updated": "",
    "var/.updated": "",
}

MODULES = (
    "virtio_pci",
    "virtio_console",
    "virtio_blk",
    "crc32c_generic",  # both filesystems need it, and modules.dep does not tell
    "ext4",
    "erofs",
    "virtio_scsi",
    "sd_mod",
    "virtio_net",
)
INIT = """\
#!/bin/busybox sh
# Modules, the root disk, the kernel's modules in it; then Debian's own init.
b=/bin/busybox
$b mount -t proc proc /proc; $b mount -t sysfs sys /sys; $b mount -t devtmpfs dev /dev
while read m; do $b insmod /m/$m || $b echo "lab: module $m failed"; done < /order
disk() { # NAME
  for d in /sys/block/vd*; do case $($b cat $d/serial) in $1.*) $b echo /dev/${d##*/};; esac; done
}
$b mount -t ext4 $(disk root) /r || { $b echo "lab: no root"; $b poweroff -f; }
modules=/r/usr/lib/modules/$($b uname -r)
$b mkdir -p $modules
$b mount -t erofs -o ro $(disk modules) $modules
$b mount -t tmpfs -o mode=755,nosuid,nodev run /r/run
$b cp -a /run/. /r/run/
for d in proc sys dev; do $b mount --move /$d /r/$d; done
exec $b switch_root /r /sbin/init
"""

UNITS = "run/systemd/system"
AGENT = """\
[Unit]
Description=The lab's agent

[Service]
Environment=HOME=/root LANG=C.UTF-8 PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
ExecStart=/usr/bin/python3 -I -S -B /run/lab/agent.py
"""
# Disks and network cards get their names and their units from udev; the rest of the hardware needs nothing.
COLDPLUG = """\
[Service]
ExecStart=
ExecStart=udevadm trigger --type=all --action=add --prioritized-subsystem=block -s block -s net
"""
MASKED = (
    "apt-daily-upgrade.timer",
    "apt-daily.timer",
    "dev-hugepages.mount",
    "dev-mqueue.mount",
    "dpkg-db-backup.timer",
    "fstrim.timer",
    "getty.target",
    "modprobe@drm.service",
    "modprobe@efi_pstore.service",
    "proc-sys-fs-binfmt_misc.automount",
    "systemd-binfmt.service",
    "systemd-pstore.service",
    "systemd-random-seed.service",
    "systemd-tmpfiles-clean.timer",
    "systemd-udev-load-credentials.service",
)


def wheels_wanted(project: str) -> list[str]:
    """What pip asks for when it installs a checkout with this pyproject.toml, editable, as ``make run`` does."""
    table = tomllib.loads(project)
    return [*table["build-system"]["requires"], *table["project"]["dependencies"], "editables"]


def plain(package: bytes) -> bytes:
    """A .deb without compression, which an emulated CPU would pay for at each installation (deb(5), ar(5))."""
    out, at = bytearray(package[:8]), 8
    while at < len(package):
        head, size = package[at : at + 60], int(package[at + 48 : at + 58])
        name, data = head[:16].decode().rstrip(), package[at + 60 : at + 60 + size]
        if name.endswith(".xz"):
            name, data = name.removesuffix(".xz"), lzma.decompress(data)
        out += f"{name:<16}".encode() + head[16:48] + f"{len(data):<10}`\n".encode() + data + b"\n" * (len(data) % 2)
        at += 60 + size + size % 2
    return bytes(out)


def index(packages: Path) -> str:
    """The index by which apt finds the packages of a directory."""
    paragraphs = []
    for path in sorted(packages.glob("*.deb")):
        control = subprocess.run(["dpkg-deb", "-f", str(path)], check=True, capture_output=True, text=True).stdout
        with path.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        paragraphs.append(f"{control}Filename: ./{path.name}\nSize: {path.stat().st_size}\nSHA256: {digest}\n")
    return "\n".join(paragraphs)


def _tool(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        raise ImageError(f"{command[0]} failed: {(done.stderr or done.stdout).strip()[-500:]}")


def _make(
    release: str, more: Sequence[str], offered: Sequence[str], wheels: Sequence[str], target: Path, place: Path
) -> None:
    root, draft = place / "root", place / "image"
    packages = root / "srv/packages"
    # apt itself tells what this root lacks
    download = (
        'export APT_CONFIG="$MMDEBSTRAP_APT_CONFIG"; apt-get clean; mkdir "$1"/srv/packages; '
        f"apt-get -y --no-install-recommends --download-only install {shlex.join(offered)} && "
        'find "$1"/var/cache/apt/archives -name "*.deb" -exec mv -t "$1"/srv/packages {} +'
    )
    options = ["--mode=root", "--variant=minbase", "--format=directory", f"--include={','.join((*MINIMAL, *more))}"]
    # dpkg would wait for the disk after every file, here and, for this stays in the root, in the guest
    options.append("--dpkgopt=force-unsafe-io")
    # It mounts /proc, /sys and parts of /dev in the new root. Nobody else sees them, and they end with it: whoever
    # removes what an interrupted run has left must not get into the host's own.
    apart = ("unshare", "--mount", "--propagation", "private", "--pid", "--fork", "--kill-child", "--mount-proc")
    _tool(*apart, "mmdebstrap", *options, f"--customize-hook={download}", release, str(root), kernels.mirror())
    for path in packages.glob("*.deb"):
        path.write_bytes(plain(path.read_bytes()))
    (packages / "Packages").write_text(index(packages))
    pip = (sys.executable, "-m", "pip", "download", "-q", "--only-binary=:all:")
    _tool(*pip, f"--python-version={RELEASES[release]}", "-d", str(packages), *wheels)
    for name, text in SETTINGS.items():
        (root / name).write_text(text)
    _tool("mke2fs", "-q", "-t", "ext4", "-E", "assume_storage_prezeroed=1", "-d", str(root), str(draft), DISK)
    draft.rename(target)


def image(release: str = "trixie", more: Sequence[str] = (), offered: Sequence[str] = OFFERED) -> Path:
    """A release with ``more`` packages, in an ext4 filesystem; from the cache if it is there. Raises ImageError.

    The guest's apt can install those that are ``offered``.
    """
    wheels = wheels_wanted((CHECKOUT / "pyproject.toml").read_text())
    base = kernels.cache_dir() / "images"
    base.mkdir(parents=True, exist_ok=True)
    target = base / f"{release}.{digest([LAYOUT, MINIMAL, offered, wheels, SETTINGS, DISK, *more])}.ext4"
    with (base / f"{release}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not target.exists():
            took = pace.here(120)
            print(f"debian: installing {release} into an image, once: about {took}", file=sys.stderr, flush=True)
            with tempfile.TemporaryDirectory(prefix=f"{release}.", dir=base) as place:
                _make(release, more, offered, wheels, target, Path(place))
        os.utime(target)
        hold(target)
        forget(base.glob(f"{release}.*.ext4"), _KEPT)
    return target


def first_files(kernel: Kernel) -> dict[str, tuple[int, bytes]]:
    """What the initramfs holds: path -> (mode, contents). What is in its /run stays there for this boot."""
    dep = (kernel.modules / "modules.dep").read_text()
    order = initramfs.load_order(dep, (kernel.modules / "modules.builtin").read_text(), MODULES)
    names = [Path(path).name.partition(".ko")[0] + ".ko" for path in order]
    wanted, coldplug = f"{UNITS}/multi-user.target.wants", f"{UNITS}/systemd-udev-trigger.service.d"
    directories = ("bin", "m", "r", "proc", "sys", "dev", "run", "run/lab", "run/systemd", UNITS, wanted, coldplug)
    return {
        **dict.fromkeys(directories, (0o040755, b"")),
        "bin/busybox": (0o100755, initramfs.BUSYBOX.read_bytes()),
        "init": (0o100755, INIT.encode()),
        "order": (0o100644, "".join(f"{name}\n" for name in names).encode()),
        **{
            f"m/{name}": (0o100644, initramfs.plain_module(kernel.modules / path))
            for name, path in zip(names, order, strict=True)
        },
        "run/lab/agent.py": (0o100644, (CHECKOUT / "tools/lab/machines/agent.py").read_bytes()),
        f"{UNITS}/lab-agent.service": (0o100644, AGENT.encode()),
        f"{wanted}/lab-agent.service": (0o120777, b"../lab-agent.service"),
        f"{coldplug}/lab.conf": (0o100644, COLDPLUG.encode()),
        **{f"{UNITS}/{unit}": (0o120777, b"/dev/null") for unit in MASKED},
    }


class Debian(Node):
    """A machine that runs Debian's own systemd. All that a ``Node`` can do, it can."""

    def wait_up(self, timeout_s: float = 300.0) -> None:
        """Wait until systemd has started everything. Raises CommandFailed if a unit failed."""
        super().wait_up(timeout_s)
        self.run("systemctl is-system-running --wait || { systemctl --failed; false; }", timeout_s, check=True)

    def reboot(self, timeout_s: float = 300.0) -> None:
        """As an administrator does it: every service is stopped in order, and the disk keeps what it has."""
        self.spawn("systemctl reboot")
        self.wait_gone(timeout_s)
        self.start(timeout_s=timeout_s)


@contextmanager
def machine(release: str = "trixie", kernel: str = "6.12", disks: Sequence[SharedDisk] = ()) -> Iterator[Debian]:
    """A machine that has booted, with a fresh copy of the image for its root."""
    with machine_in(Lab(kernel, 0, disks, etcd=False, say=lambda _: None), image(release)) as node:
        yield node


@contextmanager
def machine_in(lab: Lab, installed: Path, networks: tuple[Network, ...] = ()) -> Iterator[Debian]:
    """The same beside the nodes, disks and etcd of a lab, which starts and ends with it."""
    with ExitStack() as stack:
        stack.callback(lab.stop)
        node = switched_off(lab, installed, "debian", networks)
        stack.callback(node.kill)
        lab.start()
        node.start()
        yield node


def switched_off(lab: Lab, installed: Path, name: str, networks: tuple[Network, ...]) -> Debian:
    """A machine that sees the disks of a lab, with a fresh copy of the image for its root. Raises ImageError."""
    disk, archive = lab.workdir / f"{name}.qcow2", lab.workdir / f"{name}.initramfs"
    _tool("qemu-img", "create", "-q", "-f", "qcow2", "-F", "raw", "-b", str(installed), str(disk))
    archive.write_bytes(initramfs.cpio(first_files(lab.kernel)))
    root = ("-drive", f"file={disk},if=none,id=root,format=qcow2,cache=unsafe")
    return Debian(
        name=name,
        kernel=lab.kernel,
        initramfs=archive,
        workdir=lab.workdir,
        disks=tuple(lab.disks),
        networks=networks,
        images={"modules": images.modules(lab.kernel)},
        memory_mib=2048,
        accel=kvm.accelerator(lab.kernel),
        qemu=(*root, "-device", f"virtio-blk-pci,drive=root,serial=root.{name}"),
    )


def packed_checkout() -> bytes:
    """The checkout as it would be committed now, without anything that was built in it."""
    files = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--deduplicate"]
    listed = subprocess.run(files, cwd=CHECKOUT, check=True, capture_output=True).stdout.split(b"\0")
    there = b"\0".join(name for name in listed if name and (CHECKOUT / name.decode()).exists())
    pack = ["tar", "--create", "--gzip", "--null", "--files-from=-"]
    return subprocess.run(pack, cwd=CHECKOUT, check=True, input=there, capture_output=True).stdout


def make_deb(sources: Path) -> Path:
    """Build the package in a copy of the checkout, which goes into an empty directory. Raises ImageError."""
    subprocess.run(["tar", "-xzC", sources], input=packed_checkout(), check=True)
    done = subprocess.run(["make", "deb"], cwd=sources, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if done.returncode:
        raise ImageError(f"make deb has failed: {done.stdout}")
    (package,) = sources.glob("dist/*.deb")
    return package


def clone(node: Debian) -> None:
    """Put the checkout at ``CLONE``."""
    node.put("/root/clone.tar.gz", packed_checkout())
    node.run(f"mkdir {CLONE} && tar -xzf /root/clone.tar.gz --no-same-owner -C {CLONE}", check=True)


def main() -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tools.lab.debian", description="Prepare a Debian image.")
    parser.add_argument("release", nargs="?", default="trixie", choices=list(RELEASES))
    try:
        print(image(parser.parse_args().release))
    except (ImageError, kernels.KernelError) as error:
        print(f"debian: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
