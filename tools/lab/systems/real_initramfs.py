# SPDX-License-Identifier: GPL-2.0-or-later
"""Debian's own initramfs for a machine of the lab, by initramfs-tools or by dracut.

The lab adds one script to it, which brings the agent and the disk with the kernel's modules. Nothing is masked.
A guest needs minutes to run the tools, so the host can run them too, in an overlay of the guest's image.
"""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path

from tools.lab import debian, kernels
from tools.lab.kernels import Kernel
from tools.lab.machines import initramfs
from tools.lab.machines.images import ImageError

PACKAGES = ("busybox", "dracut-core", "initramfs-tools", "zstd")
_OF_STACKS = ("dm_multipath", "dm_service_time", "dm_thin_pool", "dm_raid", "dm_snapshot", "raid1")
_DRIVERS = " ".join((*debian.MODULES, *_OF_STACKS))
_LAST_SCRIPT = """#!/bin/sh
[ "$1" = prereqs ] && exit 0
cp -a /lab/run/. /run/
{ cat /proc/mdstat; dmsetup ls; } > /run/lab/at-switch-root
for disk in /sys/block/vd*; do
    case $(cat "$disk/serial") in
    modules.*) mount -t erofs -o ro "/dev/${disk##*/}" "${rootmnt:-/sysroot}/usr/lib/modules/$(uname -r)" ;;
    esac
done
"""
_DRACUT_MODULE = "/usr/lib/dracut/modules.d/99lab"
#: The files that either tool needs in the lab. They choose few drivers, because an emulated CPU unpacks them.
SETTINGS = {
    "/etc/initramfs-tools/scripts/init-bottom/lab": _LAST_SCRIPT,
    "/etc/initramfs-tools/modules": _DRIVERS.replace(" ", "\n") + "\n",
    "/etc/initramfs-tools/conf.d/lab": "MODULES=list\nRESUME=none\nCOMPRESSLEVEL=1\n",
    "/etc/dracut.conf.d/lab.conf": f'hostonly=no mdadmconf=yes lvmconf=yes compress="zstd -1" drivers=" {_DRIVERS} "\n',
    f"{_DRACUT_MODULE}/last.sh": _LAST_SCRIPT,
    f"{_DRACUT_MODULE}/module-setup.sh": 'install() { inst uname; inst_hook pre-pivot 99 "$moddir/last.sh"; }\n',
}
LAST_LIST = "/var/lib/enforcer/system-stacks"  # the hold's hooks use it where they find no devices, as here
_MKINITRAMFS = 'mkinitramfs -o /made "$1"'
_TOOLS = {"initramfs-tools": _MKINITRAMFS, "zfs-initramfs": _MKINITRAMFS, "dracut": 'dracut -q /made "$1"'}
_ZFS_SCRIPT = "usr/share/initramfs-tools/scripts/local-top/zfs"
_BUILD = """
mkdir low top root
if [ -d "$lower" ]; then mount --bind "$lower" low; else mount -o loop,ro,noload "$lower" low; fi
mount -t tmpfs top top; mkdir top/upper top/work
mount -t overlay -o lowerdir=low,upperdir=top/upper,workdir=top/work overlay root
cp -a files/. root
[ ! -s files.tar ] || tar -xf files.tar -C root --keep-directory-symlink
mkdir -p "root/usr/lib/modules/$version"; mount --bind -o ro "$modules" "root/usr/lib/modules/$version"
cp "$config" "root/boot/config-$version"
mount -t proc proc root/proc; ln -sfn /proc/self/fd root/dev/fd
chroot root sh -ec "$script" sh "$version"
cp root/made .
"""


def zfs_initramfs() -> Path:
    """Return a directory with Debian's zfs-initramfs and the programs that it needs. Raises KernelError."""
    tree = kernels.cache_dir() / "zfs-initramfs"
    with kernels.locked(tree.with_suffix(".lock"), "zfs-initramfs: another run unpacks it, waiting"):
        if not (tree / _ZFS_SCRIPT).exists():
            tree.mkdir(exist_ok=True)
            with tempfile.TemporaryDirectory() as place:
                apt = kernels.Apt(Path(place, "apt"), ("trixie",), components=("contrib",))
                apt.update()
                for package in ("libnvpair3linux", "libuutil3linux", "libzfs6linux", "zfsutils-linux", "zfs-initramfs"):
                    apt.unpack(package, tree)
    return tree


def build(
    lower: Path, kernel: Kernel, tool: str, files: Mapping[str, str | bytes], archive: bytes = b"", before: str = ""
) -> bytes:
    """Run a tool on the host, in an image or a directory with more ``files``, and those of a tar ``archive``.

    ``before`` is a script that runs there first. The tool "zfs-initramfs" is initramfs-tools with that package's
    script which activates all volume groups. Raises ImageError, KernelError.
    """
    if tool == "zfs-initramfs":
        files = {f"/{_ZFS_SCRIPT}": (zfs_initramfs() / _ZFS_SCRIPT).read_text(), **files}
    with tempfile.TemporaryDirectory() as place:
        for path, given in {**SETTINGS, **files}.items():
            content = given.encode() if isinstance(given, str) else given
            file = Path(place, f"files{path}")
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(content)
            file.chmod(0o755 if content.startswith((b"#!", b"\x7fELF")) else 0o644)
        Path(place, "files.tar").write_bytes(archive)
        variables = {"lower": lower, "version": kernel.version, "modules": kernel.modules, "config": kernel.config}
        variables |= {"script": f"{before}\n{_TOOLS[tool]}", "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
        command = ["unshare", "--mount", "--propagation", "private", "sh", "-ec", _BUILD]
        environment = {name: str(value) for name, value in variables.items()}
        done = subprocess.run(command, cwd=place, env=environment, capture_output=True, text=True)
        if done.returncode:
            raise ImageError(f"{tool} has failed: {(done.stdout + done.stderr).strip()[-1500:]}")
        return Path(place, "made").read_bytes()


def with_agent(kernel: Kernel, made: bytes) -> bytes:
    """Put an archive with the lab's agent before an initramfs. It has none of the masks of ``debian.py``."""
    files = debian.first_files(kernel).items()
    agent = {f"lab/{path}": file for path, file in files if path.startswith("run") and not _is_shortcut(path, file[1])}
    return initramfs.cpio({"lab": (0o040755, b""), **agent}) + made


def _is_shortcut(path: str, content: bytes) -> bool:
    return content == b"/dev/null" or "systemd-udev-trigger" in path
