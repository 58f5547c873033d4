# SPDX-License-Identifier: GPL-2.0-or-later
"""One boot of Debian 13's kernel for arm64, with Debian's Python and this checkout in its initramfs."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from pathlib import Path

from tools.lab import kernels
from tools.lab.machines import initramfs
from tools.lab.machines.images import CHECKOUT, digest
from tools.packaging import bpf

PACKAGES = ("busybox-static", "e2fsprogs", "libbpf1", "python3-pyelftools")
MODULES = ("crc32c_generic", "ext4", "loop", "dm_mod", "md_mod", "fuse")
INIT = """\
#!/bin/busybox sh
/bin/busybox --install -s /bin
export PATH=/bin:/sbin
mkdir -p /proc /sys /dev /run /tmp
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
mount -t securityfs none /sys/kernel/security; mount -t bpf none /sys/fs/bpf; mount -t cgroup2 none /sys/fs/cgroup
hostname arm64
for module in /m/*; do insmod $module; done
{script}
poweroff -f
"""


def _base() -> Path:
    """A directory with ``vmlinuz`` and ``root/``; from the cache if it is there."""
    target = kernels.cache_dir() / f"arm64.{digest([PACKAGES, MODULES])}"
    if target.exists():
        return target
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent) as name:
        place, root = Path(name), Path(name, "base/root")
        (root / "m").mkdir(parents=True)
        apt = kernels.Apt(place / "apt", ["trixie"], "arm64")
        apt.update()
        for package in apt.download(PACKAGES, Path("/dev/null"), place / "packages"):
            subprocess.run(["dpkg", "-x", package, root], check=True)
        for directory in ("bin", "lib", "sbin"):
            (root / directory).symlink_to(f"usr/{directory}")
        shutil.rmtree(root / "usr/share")
        version = kernels.choose((each.replace("-arm64", "-amd64") for each in apt.names()), "6.12")[0].replace(
            "-amd64", "-arm64"
        )
        apt.unpack(f"linux-image-{version}", place)
        (place / f"boot/vmlinuz-{version}").rename(place / "base/vmlinuz")
        subprocess.run(["depmod", "-b", place / "usr", version], check=True)
        modules = place / "usr/lib/modules" / version
        order = initramfs.load_order(
            (modules / "modules.dep").read_text(), (modules / "modules.builtin").read_text(), MODULES
        )
        for number, path in enumerate(order):
            (root / f"m/{number:02}.ko").write_bytes(initramfs.plain_module(modules / path))
        root.parent.rename(target)
    return target


def boot(script: str, timeout_s: float) -> str:
    """Run a shell script there, and return what the console has shown. Raises KernelError, SubprocessError."""
    base = _base()
    with tempfile.TemporaryDirectory() as name:
        root = Path(shutil.copytree(base / "root", Path(name, "root"), symlinks=True))
        shutil.copytree(CHECKOUT / "enforcer", root / "enforcer", ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copytree(
            CHECKOUT / "policy",
            root / "usr/lib/enforcer/policy.d",
            ignore=lambda _, names: {*names} - {"90-default.toml"},
        )
        bpf.compile_object(root / "enforcer/kernel/enforcer.bpf.o", machine="aarch64")
        (root / "init").write_text(INIT.format(script=script))
        (root / "init").chmod(0o755)
        subprocess.run("find . | busybox cpio -o -H newc > ../initramfs", shell=True, cwd=root, check=True)
        machine = ["-M", "virt", "-cpu", "cortex-a57", "-m", "1536", "-nographic", "-nic", "none", "-no-reboot"]
        system = ["-kernel", f"{base}/vmlinuz", "-initrd", f"{name}/initramfs", "-append", "quiet loglevel=1 panic=-1"]
        return subprocess.check_output(
            ["qemu-system-aarch64", *machine, *system], stdin=subprocess.DEVNULL, text=True, timeout=timeout_s
        )
